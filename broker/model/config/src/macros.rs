//! The macro that keeps a setting and its default on one line.

/// Defines a struct of settings together with its defaults.
macro_rules! settings {
    ($($(#[$about:meta])* struct $name:ident {
        $($(#[$doc:meta])* $vis:vis $field:ident: $kind:ty $(= $default:expr)?,)*
    })*) => {$(
        $(#[$about])*
        #[derive(Debug, Clone, PartialEq)]
        pub struct $name {
            $($(#[$doc])* $vis $field: $kind,)*
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: settings!(@default $($default)?),)* }
            }
        }
    )*};
    (@default) => { Default::default() };
    (@default $value:expr) => { $value };
}

pub(crate) use settings;
