//! The syntax of the shell's table and partition files, which is a dialect of protobuf's text format.

pub(super) use stela_openmldb::text::{Message, Value};

/// Parses a complete document. Returns `None` on a syntax error.
pub(super) fn parse(text: &str) -> Option<Message> {
    Message::parse_shell_file(text)
}
