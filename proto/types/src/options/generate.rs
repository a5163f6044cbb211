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
/// | `keyword` | Optional. A word that replaces a value, and the Boolean field that stores it in types and messages. |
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
            $(keyword: $keyword:expr => $flag:ident,)?
            table_field: $table_field:ident,
            $($(#[$change_attribute:meta])* change_field: $change_field:ident,)?
        }
    )*) => {
        /// The options of a table.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub struct Options {
            $($(#[$attribute])* pub $name: $type,)*
            $($(
                #[doc = concat!("Whether `", stringify!($name), "` is given by its keyword.")]
                #[serde(default, skip_serializing_if = "is_default")]
                pub $flag: bool,
            )?)*
        }

        impl Default for Options {
            fn default() -> Self {
                Self { $($name: $default, $($flag: false,)?)* }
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
                $($(table.$flag = self.$flag;)?)*
                table
            }

            /// Decodes the options of a table message.
            pub(crate) fn from_wire(table: &pb::Table) -> Result<Self, Malformed> {
                let omitted = pb::Table::default();
                let mut options = Self::default();
                $(if table.$table_field != omitted.$table_field {
                    options.$name = decode_field(stringify!($table_field), &table.$table_field, $decode)?;
                })*
                $($(options.$flag = table.$flag;)?)*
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
                is_default: |options| options.$name == $default $(&& !options.$flag)?,
                copy: |source, target| {
                    target.$name = source.$name;
                    $(target.$flag = source.$flag;)?
                },
                format: |options| {
                    $(if options.$flag {
                        return $keyword.into();
                    })?
                    let format: fn($type) -> String = $format;
                    format(options.$name)
                },
                parser: option_parser!($name, $parse $(, $change_field)? $(; $keyword => $flag)?),
            },)*];
        }

        option_changes! {
            options: $($($(#[$change_attribute])* $name: $type, $change_field, $encode, $decode;)?)*
            => keywords: $($($name => $flag;)?)*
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
    ($name:ident, $parse:expr, $change_field:ident $(; $keyword:expr => $flag:ident)?) => {
        Parser::Mutable(|changes, text| {
            $(if text == $keyword {
                changes.$name = Some(Options::default().$name);
                changes.$flag = true;
                return Ok(());
            })?
            let parse: fn(&str) -> Result<_, Expected> = $parse;
            changes.$name = Some(parse(text)?);
            Ok(())
        })
    };
}

/// Generates `OptionChanges` and its protobuf conversions from the mutable options.
macro_rules! option_changes {
    (
        options: $($(#[$attribute:meta])* $name:ident: $type:ty, $field:ident, $encode:expr, $decode:expr;)*
        => keywords: $($owner:ident => $flag:ident;)*
    ) => {
        /// Changes to the options of a table. Options that are `None` keep their values.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
        pub struct OptionChanges {
            $(
                #[doc = concat!("See [`Options::", stringify!($name), "`].")]
                $(#[$attribute])*
                pub $name: Option<$type>,
            )*
            $(
                #[doc = concat!("See [`Options::", stringify!($flag), "`]. It applies only if the option changes.")]
                #[serde(default, skip_serializing_if = "is_default")]
                pub $flag: bool,
            )*
            /// The number of replicas of each partition. It is no option, but it is changed like one.
            #[serde(default, skip_serializing_if = "Option::is_none")]
            pub replicas: Option<u32>,
        }

        impl OptionChanges {
            /// Returns `options` with these changes applied.
            #[must_use]
            pub fn apply(&self, options: Options) -> Options {
                Options {
                    $($name: self.$name.unwrap_or(options.$name),)*
                    $($flag: if self.$owner.is_some() { self.$flag } else { options.$flag },)*
                    ..options
                }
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
                let mut request = Self { replicas: changes.replicas, ..Self::default() };
                $(if let Some(value) = changes.$name {
                    let encode: fn($type) -> _ = $encode;
                    request.$field = Some(encode(value));
                })*
                $(request.$flag = changes.$flag;)*
                request
            }
        }

        impl TryFrom<&SetTableRequest> for OptionChanges {
            type Error = Malformed;

            fn try_from(request: &SetTableRequest) -> Result<Self, Malformed> {
                let mut changes = Self { replicas: request.replicas, ..Self::default() };
                $(if let Some(encoded) = &request.$field {
                    changes.$name = Some(decode_field(stringify!($field), encoded, $decode)?);
                })*
                $(changes.$flag = request.$flag;)*
                Ok(changes)
            }
        }
    };
}

pub(super) use {option_changes, option_parser, table_options};
