//! Fuzzes user input: commands, statements, table definitions, flag files, timestamps, and rows in CSV, JSON Lines,
//! Parquet and line protocol.
#![no_main]

use std::cell::{OnceCell, RefCell};

use stela::fuzz::{self, Commands, Importer};

thread_local! {
    static COMMANDS: RefCell<Option<Commands>> = const { RefCell::new(None) };
    static IMPORTER: OnceCell<Importer> = const { OnceCell::new() };
}

/// Some inputs are repeated up to this length, to detect running times that grow faster than the input.
const LONG_INPUT_BYTES: usize = 1 << 18;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((which, input)) = input.split_first() else { return };
    let text = String::from_utf8_lossy(input);
    let import = |input: &[u8]| {
        let new = || Importer::new(&stela_fuzz::dir("import"));
        IMPORTER.with(|importer| importer.get_or_init(new).file(input));
    };
    match which % 16 {
        0 => fuzz::line(&text),
        1 if !text.is_empty() => fuzz::line(&text.repeat(LONG_INPUT_BYTES / text.len())),
        2 => fuzz::flags(&text, &stela_fuzz::dir("flags")),
        3 => fuzz::time(&text),
        4 => fuzz::csv(input),
        5 if input.len() > 4 => {
            let (flags, rows) = input.split_at(4);
            import(&[flags, &rows.repeat(LONG_INPUT_BYTES / rows.len())].concat());
        }
        6..9 => import(input),
        12 | 13 => stela_rest::fuzz_line_protocol(input),
        14 if !input.is_empty() => stela_rest::fuzz_line_protocol(&input.repeat(LONG_INPUT_BYTES / input.len())),
        _ => COMMANDS.with_borrow_mut(|commands| {
            commands.get_or_insert_with(Commands::new).run(&text, &stela_fuzz::dir("commands"));
        }),
    }
});
