//! Sorting, name filtering, pagination and column selection for lists.
//!
//! A list is sorted and filtered by compact keys, and its items are rendered one at a time while
//! they are sent. Only one item exists as a JSON tree at any moment.

use std::cmp::Ordering;

use serde_json::{Map, Value};

use crate::pattern::Pattern;
use crate::reply::{Failure, Reply, Result};
use crate::stream::Pieces;
use crate::words::Words;

/// The default page size.
const PAGE_SIZE_DEFAULT: usize = 100;
/// The maximum page size.
const PAGE_SIZE_MAX: usize = 500;

/// A page.
#[derive(Debug)]
struct Page {
    number: usize,
    size: usize,
    name: Option<Filter>,
}

#[derive(Debug)]
enum Filter {
    Part(String),
    Pattern(Pattern),
    Words(Words),
}

/// The fields that a filter searches: an item's name and the name of its client. A consumer has no
/// name, so its tag, queue and channel count.
const FILTERED: [&str; 7] = [
    "name",
    "user_provided_name",
    "client_id",
    "channel_details.user_provided_name",
    "consumer_tag",
    "queue.name",
    "channel_details.name",
];

impl Filter {
    /// Keeps the rows whose `name` matches.
    fn retain<T>(&self, rows: &mut Vec<T>, name: impl Fn(&T) -> &str) -> Result<()> {
        match self {
            Filter::Part(part) => rows.retain(|row| name(row).to_lowercase().contains(part)),
            Filter::Pattern(pattern) => pattern.retain(rows, name)?,
            Filter::Words(words) => rows.retain(|row| words.are_in(name(row))),
        }
        Ok(())
    }
}

/// The list options of a query.
#[derive(Debug)]
pub struct View {
    page: Option<Page>,
    /// `None`: in the default order.
    sort: Option<String>,
    reverse: bool,
    columns: Option<Columns>,
}

fn value<'a>(query: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let found = query.iter().find(|(key, _)| key == name)?;
    Some(&found.1)
}

impl View {
    /// Reads a query.
    ///
    /// # Errors
    /// 400 for invalid pagination parameters, as in RabbitMQ.
    pub fn of(query: &[(String, String)]) -> Result<View> {
        let sort = value(query, "sort").filter(|sort| !sort.is_empty());
        Ok(View {
            page: page(query)?,
            sort: sort.map(str::to_owned),
            reverse: value(query, "sort_reverse") == Some("true"),
            columns: Columns::of(query),
        })
    }

    /// Whether the sort column is one of `known`, or there is none.
    pub(crate) fn sorts_within(&self, known: &[&str]) -> bool {
        let first = self.sort.as_deref().and_then(|sort| sort.split('.').next());
        first.is_none_or(|column| known.contains(&column))
    }

    /// Whether the query asks only for columns of `known`.
    pub(crate) fn shows_within(&self, known: &[&str]) -> bool {
        let columns = self.columns.as_ref();
        columns.is_some_and(|columns| columns.all(|column| known.contains(&column)))
    }

    /// Sorts and filters `rows`, and keeps those of the requested page. `order` is the default
    /// order. `item` renders a row with at least the columns that sort and filter it.
    ///
    /// # Errors
    /// 400 for a page that is out of range.
    pub fn select<T>(
        self,
        rows: Vec<T>,
        order: &[&str],
        item: impl FnMut(&T) -> Value,
    ) -> Result<Selection<T>> {
        let selected = self.select_indexes(&mut rows.iter().map(item), order)?;
        let mut rows: Vec<Option<T>> = rows.into_iter().map(Some).collect();
        let take = |at: usize| rows.get_mut(at)?.take();
        Ok(Selection {
            rows: selected.rows.into_iter().filter_map(take).collect(),
            open: selected.open,
            close: selected.close,
            columns: selected.columns,
        })
    }

    /// Whether the query asks for one page.
    pub(crate) fn is_paged(&self) -> bool {
        self.page.is_some()
    }

    /// Like [`View::select`] with the order of virtual host and name, which `names` returns. Unless
    /// the query sorts by another column, it renders no row, and sorts only those of the page.
    ///
    /// # Errors
    /// 400 for a page that is out of range.
    pub(crate) fn select_named<T>(
        self,
        mut rows: Vec<T>,
        names: fn(&T) -> (&str, &str),
        item: impl FnMut(&T) -> Value,
    ) -> Result<Selection<T>> {
        let is_by_name = match self.sort.as_deref() {
            None | Some("vhost") => false,
            Some("name") => true,
            Some(_) => return self.select(rows, &["vhost", "name"], item),
        };
        let total = rows.len();
        if let Some(filter) = self.page.as_ref().and_then(|page| page.name.as_ref()) {
            filter.retain(&mut rows, |row| names(row).1)?;
        }
        self.page_in_order(total, rows, &|a, b| match (names(a), names(b)) {
            (a, b) if is_by_name => (a.1, a.0).cmp(&(b.1, b.0)),
            (a, b) => a.cmp(&b),
        })
    }

    /// Like [`View::select`], where `compare` gives the default `order`. For a page that is
    /// neither sorted nor filtered, it renders no row, and sorts only those of the page.
    pub(crate) fn select_ordered<T>(
        self,
        rows: Vec<T>,
        order: &[&str],
        compare: fn(&T, &T) -> Ordering,
        item: impl FnMut(&T) -> Value,
    ) -> Result<Selection<T>> {
        if self.sort.is_some() || self.page.as_ref().is_none_or(|page| page.name.is_some()) {
            return self.select(rows, order, item);
        }
        self.page_in_order(rows.len(), rows, &compare)
    }

    /// Selects the page among the filtered `rows`. No two of them may compare as equal.
    fn page_in_order<T>(
        self,
        total: usize,
        mut rows: Vec<T>,
        compare: &dyn Fn(&T, &T) -> Ordering,
    ) -> Result<Selection<T>> {
        let (page, open, close) = self.frame(total, rows.len())?;
        let order = |a: &T, b: &T| {
            if self.reverse {
                compare(b, a)
            } else {
                compare(a, b)
            }
        };
        if page.end < rows.len() {
            rows.select_nth_unstable_by(page.end, order);
            rows.truncate(page.end);
        }
        if page.start > 0 {
            rows.select_nth_unstable_by(page.start, order);
            rows.drain(..page.start);
        }
        rows.sort_unstable_by(order);
        Ok(Selection {
            rows,
            open,
            close,
            columns: self.columns,
        })
    }

    /// The positions of the page among the `filtered` rows, and the JSON before and after its rows.
    fn frame(
        &self,
        total: usize,
        filtered: usize,
    ) -> Result<(std::ops::Range<usize>, String, String)> {
        let Some(Page { number, size, .. }) = self.page else {
            return Ok((0..filtered, "[".to_owned(), "]".to_owned()));
        };
        let start = size.saturating_mul(number - 1);
        if start > 0 && start >= filtered {
            let reason =
                format!("Page out of range, page: {number} page size: {size}, len: {filtered}");
            return Err(Failure::new(400, "page_out_of_range", reason));
        }
        let (count, pages) = (size.min(filtered - start), filtered.div_ceil(size));
        let open = format!(r#"{{"filtered_count":{filtered},"item_count":{count},"items":["#);
        let close = format!(
            r#"],"page":{number},"page_count":{pages},"page_size":{size},"total_count":{total}}}"#
        );
        Ok((start..start + count, open, close))
    }

    /// The part of [`View::select`] that is compiled once for all types of rows.
    fn select_indexes(
        self,
        items: &mut dyn ExactSizeIterator<Item = Value>,
        order: &[&str],
    ) -> Result<Selection<usize>> {
        let mut columns: Vec<&str> = self.sort.as_deref().into_iter().collect();
        columns.extend(order.iter().filter(|c| self.sort.as_deref() != Some(**c)));
        let filter = self.page.as_ref().and_then(|page| page.name.as_ref());
        let (total, width) = (items.len(), columns.len());
        let (mut keys, mut names) = (Vec::with_capacity(total * width), Vec::new());
        for (at, item) in items.enumerate() {
            keys.extend(columns.iter().map(|column| Key::of(dotted(&item, column))));
            if filter.is_some() {
                let fields = FILTERED.iter().filter_map(|f| dotted(&item, f)?.as_str());
                names.extend(fields.map(|name| (at, name.to_owned())));
            }
        }
        let mut sorted: Vec<usize> = match filter {
            Some(filter) => {
                filter.retain(&mut names, |(_, name)| name)?;
                names.into_iter().map(|(at, _)| at).collect()
            }
            None => (0..total).collect(),
        };
        sorted.dedup();
        sorted.sort_by_key(|at| keys.get(at * width..(at + 1) * width));
        drop(keys);
        if self.reverse {
            sorted.reverse();
        }
        let (page, open, close) = self.frame(total, sorted.len())?;
        Ok(Selection {
            rows: sorted.drain(page).collect(),
            open,
            close,
            columns: self.columns,
        })
    }
}

/// The rows of a response in their order, and the JSON around them.
#[derive(Debug)]
pub struct Selection<T> {
    /// The selected rows.
    pub rows: Vec<T>,
    open: String,
    close: String,
    columns: Option<Columns>,
}

impl<T: Send + 'static> Selection<T> {
    /// The response. `item` renders each row when the client is ready for it.
    pub fn reply(self, mut item: impl FnMut(T) -> Value + Send + 'static) -> Reply {
        let columns = self.columns;
        let items = self.rows.into_iter().enumerate().map(move |(at, row)| {
            let mut item = item(row);
            if let Some(columns) = &columns {
                columns.pick(&mut item);
            }
            // Serializing a JSON value cannot fail.
            let mut text = serde_json::to_string(&item).unwrap_or_default();
            if at > 0 {
                text.insert(0, ',');
            }
            text
        });
        let all = std::iter::once(self.open).chain(items).chain([self.close]);
        Reply::Stream(Pieces::new(all))
    }
}

fn dotted<'a>(item: &'a Value, column: &str) -> Option<&'a Value> {
    column.split('.').try_fold(item, |at, name| at.get(name))
}

/// A column's value in Erlang's term order. Objects are equal to each other, and so are arrays.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// The bits of a float, rearranged so that they sort as the numbers do.
    Number(i64),
    False,
    Null,
    True,
    Object,
    Array,
    Text(Box<str>),
}

impl Key {
    /// A missing value counts as 0.
    fn of(value: Option<&Value>) -> Key {
        match value {
            None => Key::Number(0),
            Some(Value::Number(number)) => {
                let bits = number.as_f64().unwrap_or(0.0).to_bits() as i64;
                Key::Number(if bits < 0 { bits ^ i64::MAX } else { bits })
            }
            Some(Value::Bool(false)) => Key::False,
            Some(Value::Null) => Key::Null,
            Some(Value::Bool(true)) => Key::True,
            Some(Value::Object(_)) => Key::Object,
            Some(Value::Array(_)) => Key::Array,
            Some(Value::String(text)) => Key::Text(text.as_str().into()),
        }
    }
}

fn page(query: &[(String, String)]) -> Result<Option<Page>> {
    let invalid = || Failure::bad_request("Pagination parameters are invalid");
    let number = |name: &str| -> Result<Option<i64>> {
        let text = value(query, name);
        text.map(|text| text.parse().map_err(|_| invalid()))
            .transpose()
    };
    let (page, size) = (number("page")?, number("page_size")?);
    let Some(page) = page else { return Ok(None) };
    let bounded = |n: i64, max: usize| usize::try_from(n).ok().filter(|n| (1..=max).contains(n));
    let given = size.unwrap_or(PAGE_SIZE_DEFAULT as i64);
    let (Some(number), Some(size)) = (bounded(page, usize::MAX), bounded(given, PAGE_SIZE_MAX))
    else {
        let size = size.map_or("undefined".to_owned(), |size| size.to_string());
        let reason = format!("Invalid pagination parameters: page number {page}, page size {size}");
        return Err(Failure::new(400, "invalid_pagination_parameters", reason));
    };
    let name = value(query, "name").filter(|name| !name.is_empty());
    let name = match name {
        None => value(query, "words").map(|words| Filter::Words(Words::new(words))),
        Some(pattern) if value(query, "use_regex") == Some("true") => {
            let pattern = Pattern::new(pattern, true).ok_or_else(invalid)?;
            Some(Filter::Pattern(pattern))
        }
        Some(part) => Some(Filter::Part(part.to_lowercase())),
    };
    Ok(Some(Page { number, size, name }))
}

/// The columns that are asked for, each a path of names.
#[derive(Debug)]
pub struct Columns(Vec<Vec<String>>);

impl Columns {
    /// Parses the `columns` parameter; `None` selects all columns.
    pub fn of(query: &[(String, String)]) -> Option<Columns> {
        let text = value(query, "columns")?;
        let path = |column: &str| column.split('.').map(str::to_owned).collect();
        let columns = text.split(',').filter(|column| !column.is_empty());
        Some(Columns(columns.map(path).collect()))
    }

    fn all(&self, mut has: impl FnMut(&str) -> bool) -> bool {
        self.0
            .iter()
            .all(|path| path.first().is_none_or(|c| has(c)))
    }

    /// Keeps only the selected columns of an object, or of each object in a list.
    pub fn pick(&self, item: &mut Value) {
        let paths: Vec<&[String]> = self.0.iter().map(Vec::as_slice).collect();
        pick(item, &paths);
    }
}

fn pick(item: &mut Value, paths: &[&[String]]) {
    match item {
        Value::Object(fields) => {
            let kept = std::mem::take(fields);
            let wanted = |(name, mut value): (String, Value)| {
                let of_name = paths.iter().filter(|path| path.first() == Some(&name));
                let rests: Vec<&[String]> = of_name.filter_map(|path| path.get(1..)).collect();
                if rests.is_empty() {
                    return None;
                }
                if !rests.iter().any(|rest| rest.is_empty()) {
                    pick(&mut value, &rests);
                }
                Some((name, value))
            };
            *fields = kept.into_iter().filter_map(wanted).collect::<Map<_, _>>();
        }
        Value::Array(items) => items.iter_mut().for_each(|item| pick(item, paths)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(reply: Reply) -> Value {
        let Reply::Stream(pieces) = reply else {
            panic!("not streamed");
        };
        serde_json::from_str(&pieces.collect::<String>()).unwrap()
    }

    impl View {
        fn list(self, items: Vec<Value>, order: &[&str]) -> Result<Value> {
            let selection = self.select(items, order, Value::clone)?;
            Ok(parse(selection.reply(|item| item)))
        }
    }

    fn view(query: &str) -> Result<View> {
        View::of(&crate::text::query(query))
    }

    fn items() -> Vec<Value> {
        vec![
            json!({"name": "Qb", "n": 3, "s": {"r": 1, "t": 2}}),
            json!({"name": "qa", "s": {"r": 5, "t": 2}}),
            json!({"name": "x", "n": 1}),
        ]
    }

    fn names(value: &Value) -> Vec<&str> {
        let items = value.get("items").unwrap_or(value).as_array().unwrap();
        items.iter().map(|i| i["name"].as_str().unwrap()).collect()
    }

    #[test]
    fn the_default_order_is_by_name() {
        let list = view("").unwrap().list(items(), &["name"]).unwrap();
        assert_eq!(names(&list), ["Qb", "qa", "x"]);
    }

    #[test]
    fn sorts_by_any_column_with_missing_values_first() {
        for (query, sorted) in [
            ("sort=n", ["qa", "x", "Qb"]),
            ("sort=n&sort_reverse=true", ["Qb", "x", "qa"]),
            ("sort=s.r", ["x", "Qb", "qa"]),
        ] {
            let list = view(query).unwrap().list(items(), &["name"]).unwrap();
            assert_eq!(names(&list), sorted, "{query}");
        }
    }

    /// Sorting more than twenty items panics if equality is not transitive.
    #[test]
    fn mixed_value_types_have_a_total_order() {
        let items = [("c", json!(false)), ("b", json!(null)), ("a", json!(true))];
        let items = items.map(|(name, value)| json!({"name": name, "v": value}));
        let list = view("sort=v").unwrap().list(items.to_vec(), &["name"]);
        assert_eq!(names(&list.unwrap()), ["c", "b", "a"]);
    }

    #[test]
    fn columns_select_nested_fields() {
        let list = view("columns=name,s.r").unwrap();
        let list = list.list(items(), &["name"]).unwrap();
        assert_eq!(list[0], json!({"name": "Qb", "s": {"r": 1}}));
        assert_eq!(list[2], json!({"name": "x"}));
    }

    #[test]
    fn pages_report_total_counts() {
        let list = view("page=1&page_size=1&name=Q").unwrap();
        let list = list.list(items(), &["name"]).unwrap();
        assert_eq!(names(&list), ["Qb"]);
        assert_eq!(list["total_count"], 3);
        assert_eq!(list["filtered_count"], 2);
        assert_eq!(list["page_count"], 2);
        let list = view("page=1&name=%5Eq(?!a)&use_regex=true").unwrap();
        assert_eq!(names(&list.list(items(), &["name"]).unwrap()), ["Qb"]);
        let none = view("page=1&name=zzz").unwrap();
        assert_eq!(none.list(items(), &["name"]).unwrap()["page_count"], 0);
    }

    #[test]
    fn filter_finds_the_name_of_a_client() {
        let items = vec![
            json!({"name": "a", "user_provided_name": "Nova-compute"}),
            json!({"name": "b", "channel_details": {"user_provided_name": "nova-api"}}),
            json!({"name": "c", "user_provided_name": "cinder"}),
            json!({"name": "nova", "user_provided_name": "nova"}),
        ];
        for query in ["page=1&name=nova", "page=1&name=%5Enova&use_regex=true"] {
            let list = view(query).unwrap().list(items.clone(), &["name"]).unwrap();
            assert_eq!(names(&list), ["a", "b", "nova"], "{query}");
        }
    }

    #[test]
    fn bad_pages_are_refused() {
        for (query, error) in [
            ("page=0", "invalid_pagination_parameters"),
            ("page=1&page_size=501", "invalid_pagination_parameters"),
            ("page=1&page_size=0", "invalid_pagination_parameters"),
            ("page=x", "bad_request"),
            ("page=1&name=(&use_regex=true", "bad_request"),
        ] {
            assert_eq!(view(query).unwrap_err().error, error, "{query}");
        }
        let beyond = view("page=4&page_size=1").unwrap();
        let failure = beyond.list(items(), &["name"]).unwrap_err();
        assert_eq!(failure.error, "page_out_of_range");
    }

    #[test]
    fn numbers_sort_by_value() {
        let items = [("d", 2.5), ("a", -7.0), ("c", 0.0), ("b", -0.5), ("e", 1e9)];
        let items = items.map(|(name, value)| json!({"name": name, "v": value}));
        let list = view("sort=v").unwrap().list(items.to_vec(), &["name"]);
        assert_eq!(names(&list.unwrap()), ["a", "b", "c", "d", "e"]);
    }

    #[test]
    fn selection_by_names_renders_no_row_and_equals_the_general_one() {
        let rows = Vec::from_iter(
            (0..101).map(|at| (format!("v{}", at % 3), format!("Q{}", at * 7 % 50))),
        );
        let item = |(vhost, name): &(String, String)| json!({"vhost": vhost, "name": name});
        for page in [
            "",
            "page=1",
            "page=2",
            "page=3&page_size=7",
            "page=2&page_size=5&name=q1",
            "page=1&name=z",
        ] {
            for sort in [
                "",
                "sort=name",
                "sort=vhost&sort_reverse=true",
                "sort=name&sort_reverse=true",
            ] {
                let view = || view(&format!("{page}&{sort}")).unwrap();
                let named = view()
                    .select_named(rows.clone(), |row| (&row.0, &row.1), |_| unreachable!())
                    .unwrap();
                let general = view()
                    .select(rows.clone(), &["vhost", "name"], item)
                    .unwrap();
                assert_eq!(
                    (named.rows, named.open, named.close),
                    (general.rows, general.open, general.close)
                );
            }
        }
    }

    #[test]
    fn only_the_rows_of_the_page_are_kept() {
        let view = view("page=2&page_size=2").unwrap();
        let selection = view.select(items(), &["name"], Value::clone).unwrap();
        assert_eq!(selection.rows, [json!({"name": "x", "n": 1})]);
    }
}
