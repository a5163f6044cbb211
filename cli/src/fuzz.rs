//! Checks for fuzzing: what people type, save and import.

pub use crate::flags::fuzz::flags;
pub use crate::ns::fuzz::Commands;
use crate::shell::{Pairs, Words, pid_group, unsigned};
use crate::{print, sql};
#[cfg(feature = "fuzz")]
pub use stela_files::import::fuzz::{Importer, csv, time};

/// Splits a line into words and reads each of them as the arguments are read.
///
/// # Panics
/// A text is another one after it was printed and typed in quotes.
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
    sql::fuzz(text);
}
