//! Writes a listed object as the API shows it.

use leveret_stats::{Cell, Form, Listed};
use serde_json::{Map, Value};

use crate::text::timestamp;

/// The fields that an object's table has for `form`.
pub(crate) fn fields(object: &impl Listed, form: Form) -> Map<String, Value> {
    object.object(form, &|cell| match cell {
        Cell::Time(ms) => timestamp(ms).into(),
        other => other.into_json(),
    })
}

/// Like [`fields`], as one value.
pub(crate) fn value(object: &impl Listed, form: Form) -> Value {
    Value::Object(fields(object, form))
}
