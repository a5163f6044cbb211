//! The macros that turn the declarations of the table options into types, conversions and a list.

/// Generates `Options`, `OptionChanges`, their protobuf conversions and `TableOption::ALL`.
///
/// A declaration starts with the field of `Options`, its attributes and its default. These keys follow:
///
/// | Key | Meaning |
/// |---|---|
/// | `level`, `scope`, `syntax`, `help`, `example`, `is_case_sensitive` | See [`TableOption`](super::TableOption). |
/// | `parse`, `format` | Convert a value from and to text. An error describes the valid values. |
/// | `encode`, `decode` | Convert a value to and from protobuf. `decode` returns `None` for an invalid value. |
/// | `table_field` | The field of the message `Table`, in which zero or an empty string stands for the default. |
/// | `change_field` | The field of `SetTableRequest`. Without this key, the option is fixed at table creation. |
///
/// The attributes above `change_field` apply to the field of `OptionChanges`.
macro_rules! table_options {
    ($(
        $(#[$attribute:meta])*
        $name:ident: $type:ty = $default:expr => {
            level: $level:expr,
            scope: $scope:expr,
            syntax: $syntax:expr,
            help: $help:expr,
            example: $example:expr,
            is_case_sensitive: $is_case_sensitive:expr,
            parse: $parse:expr,
            format: $format:expr,
            encode: $encode:expr,
            decode: $decode:expr,
            table_field: $table_field:ident,
            $($(#[$change_attribute:meta])* change_field: $change_field:ident,)?
        }
    )*) => {
        /// The options of a table.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub struct Options {
            $($(#[$attribute])* pub $name: $type,)*
        }

        impl Default for Options {
            fn default() -> Self {
                Self { $($name: $default,)* }
            }
        }

        impl Options {
            /// Encodes the options as a table message whose other fields are empty. An option that the first release
            /// lacks is omitted at its default.
            pub(crate) fn to_wire(self) -> pb::Table {
                let mut table = pb::Table::default();
                $(if $level.is_first() || self.$name != $default {
                    let encode: fn($type) -> _ = $encode;
                    let encoded = encode(self.$name);
                    table.$table_field = encoded;
                })*
                table
            }

            /// Decodes the options of a table message.
            pub(crate) fn from_wire(table: &pb::Table) -> Result<Self, Malformed> {
                let omitted = pb::Table::default();
                let mut options = Self::default();
                $(if table.$table_field != omitted.$table_field {
                    options.$name = decode_field(stringify!($table_field), &table.$table_field, $decode)?;
                })*
                Ok(options)
            }
        }

        impl TableOption {
            /// All table options, in the order in which they are displayed.
            pub const ALL: &[Self] = &[$(Self {
                name: stringify!($name),
                syntax: $syntax,
                help: $help,
                is_displayed_at_default: $level.0 == Level::FIRST.0,
                level: $level,
                scope: $scope,
                example: $example,
                is_case_sensitive: $is_case_sensitive,
                is_default: |options| options.$name == $default,
                copy: |source, target| target.$name = source.$name,
                format: |options| {
                    let format: fn($type) -> String = $format;
                    format(options.$name)
                },
                parser: option_parser!($name, $parse $(, $change_field)?),
            },)*];
        }

        option_changes! {
            $($($(#[$change_attribute])* $name: $type, $change_field, $encode, $decode;)?)*
        }
    };
}

/// Generates the `Parser` of an option, which is mutable if it has a field in `SetTableRequest`.
macro_rules! option_parser {
    ($name:ident, $parse:expr) => {
        Parser::Fixed(|options, text| {
            let parse: fn(&str) -> Result<_, Expected> = $parse;
            options.$name = parse(text)?;
            Ok(())
        })
    };
    ($name:ident, $parse:expr, $change_field:ident) => {
        Parser::Mutable(|changes, text| {
            let parse: fn(&str) -> Result<_, Expected> = $parse;
            changes.$name = Some(parse(text)?);
            Ok(())
        })
    };
}

/// Generates `OptionChanges` and its protobuf conversions from the mutable options.
macro_rules! option_changes {
    ($($(#[$attribute:meta])* $name:ident: $type:ty, $field:ident, $encode:expr, $decode:expr;)*) => {
        /// Changes to the options of a table. Options that are `None` keep their values.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
        pub struct OptionChanges {
            $(
                #[doc = concat!("See [`Options::", stringify!($name), "`].")]
                $(#[$attribute])*
                pub $name: Option<$type>,
            )*
        }

        impl OptionChanges {
            /// Returns `options` with these changes applied.
            #[must_use]
            pub fn apply(&self, options: Options) -> Options {
                Options { $($name: self.$name.unwrap_or(options.$name),)* ..options }
            }

            /// Returns whether these changes assign a value to `option`.
            fn assigns(&self, option: &TableOption) -> bool {
                match option.name {
                    $(stringify!($name) => self.$name.is_some(),)*
                    _ => false,
                }
            }
        }

        /// Encodes the changes as a request. The name of the table and the request ID are left empty.
        impl From<&OptionChanges> for SetTableRequest {
            fn from(changes: &OptionChanges) -> Self {
                let mut request = Self::default();
                $(if let Some(value) = changes.$name {
                    let encode: fn($type) -> _ = $encode;
                    request.$field = Some(encode(value));
                })*
                request
            }
        }

        impl TryFrom<&SetTableRequest> for OptionChanges {
            type Error = Malformed;

            fn try_from(request: &SetTableRequest) -> Result<Self, Malformed> {
                let mut changes = Self::default();
                $(if let Some(encoded) = &request.$field {
                    changes.$name = Some(decode_field(stringify!($field), encoded, $decode)?);
                })*
                Ok(changes)
            }
        }
    };
}

pub(super) use {option_changes, option_parser, table_options};
