//! Fuzz checks for user input: command lines, flag files and imported files.

pub use crate::flags::fuzz::flags;
pub use crate::ns::fuzz::Commands;
use crate::shell::{Pairs, Words, pid_group, unsigned};
use crate::{print, sql_shell};
#[cfg(feature = "fuzz")]
pub use stela_files::import::fuzz::{Importer, csv, time};

/// Splits a line into words and runs the argument parsers on each of them.
///
/// # Panics
/// Panics if a string changes when it is printed and then parsed as a quoted argument.
pub fn line(text: &str) {
    let words = Words::new(text);
    let args = words.args();
    for word in &args {
        let _ = (pid_group(word), unsigned::<u32>(word));
    }
    if let Some(Ok(pairs)) = Pairs::read(&args, "table_name") {
        let _ = (words.command(), pairs.get("key"));
    }

    if !text.contains(['"', '\\']) {
        let typed = format!("put \"{}\"", print::escaped(text));
        assert_eq!(Words::new(&typed).args(), [text], "what is printed can be typed");
    }

    sql_shell::fuzz(text);
}
