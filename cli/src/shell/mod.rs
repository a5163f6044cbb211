//! The read-eval-print loop of all clients. Commands come from `--cmd`, a prompt or a pipe.
//!
//! Invariants:
//! * The output of each line is printed and flushed before the next line is read.
//! * A prompt is printed only to a terminal. Confirmation is requested only with `--interactive`, and is read from the
//!   same source as the commands.

pub(crate) mod commands;
mod complete;
mod input;
mod words;

pub(crate) use complete::CompletionSource;
pub(crate) use input::INVALID_BYTES;
pub(crate) use words::{Pairs, Words, pid_group, unsigned};

use std::io::{self, Write};
use std::process::ExitCode;

use crate::flags::Flags;
use crate::print::{self, Answer, Layout, Screen, Style};
use input::{Input, Line};

/// Asks for confirmation before something is destroyed.
pub(crate) trait Confirm {
    /// Prints the question and returns whether the answer was `yes`.
    fn confirm(&mut self, prompt: &str) -> bool;
}

/// A client with its commands.
pub(crate) trait Shell {
    /// Whether a line may begin with `/*`.
    const HAS_BLOCK_COMMENTS: bool = false;

    /// Whether the client itself rejects the commands that contain [`INVALID_BYTES`]. One whose commands span lines
    /// must, because they would mean something else without a line.
    const CHECKS_ENCODING: bool = false;

    /// Returns the prompt to show on a terminal.
    fn prompt(&self) -> String;

    /// Runs one command.
    async fn command(&mut self, words: &Words<'_>, prompt: &mut dyn Confirm) -> Answer;

    /// Runs an unfinished multi-line command at the end of the input.
    async fn finish(&mut self, _ask: &mut dyn Confirm) -> Answer {
        Answer::default()
    }

    /// Returns whether the next line continues a command.
    fn has_unfinished_command(&self) -> bool {
        false
    }

    /// Discards the lines of an unfinished command.
    fn cancel(&mut self) {}

    /// Returns a message to print after a command at a prompt, if there is one.
    async fn notice_after_command(&mut self) -> Option<String> {
        None
    }

    /// Returns the source of tab completions.
    fn completions(&self) -> Box<dyn CompletionSource>;
}

/// The options of a shell session.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// The command of `--cmd`.
    pub(crate) command: Option<String>,
    /// The value of `--interactive`.
    pub(crate) interactive: bool,
    /// The table layout.
    pub(crate) layout: Layout,
    /// How answers are printed.
    pub(crate) style: Style,
    /// Whether a failed command leads to status 1.
    strict: bool,
}

impl Options {
    /// Reads the options from the flags.
    pub(crate) fn new(flags: &Flags) -> Self {
        let interactive = flags.boolean("interactive");
        let json = flags.text("output") == "json";

        // Tables are fitted to the terminal only in interactive sessions without an explicit layout.
        let fits = interactive && flags.text("layout") == "auto";
        let screen =
            Screen::of_stdout().map(|screen| Screen { width: screen.width.filter(|_| fits) });

        let layout = match flags.text("layout") {
            "classic" => Layout::Classic,
            "current" => Layout::Current,
            // Scripts read the columns of OpenMLDB 0.9 by position, while operators know the classic layout from their
            // manual.
            _ if interactive && !json => Layout::Classic,
            _ => Layout::Current,
        };

        let longest_cell =
            usize::try_from(flags.number("max_col_display_length")).unwrap_or(usize::MAX).max(1);
        let command = Some(flags.text("cmd").to_owned()).filter(|line| !line.is_empty());
        Self {
            command,
            interactive,
            layout,
            style: Style { json, max_cell_bytes: longest_cell, screen },
            strict: flags.boolean("strict_exit"),
        }
    }

    /// Returns the exit status of a session.
    pub(crate) fn status(&self, failed: bool) -> ExitCode {
        ExitCode::from(u8::from(failed && self.strict))
    }
}

/// Reports that the client could not start: the text goes to standard output, the cause to standard error.
pub(crate) fn start_failed(options: &Options, text: &str, cause: Option<&str>) -> ExitCode {
    let mut answer = Answer::failed(text);
    answer.causes.extend(cause.map(Into::into));
    // A closed standard output is ignored.
    let _ = print_with_causes(&mut io::stdout(), &answer, options.style);
    options.status(true)
}

/// Runs a client until its input ends.
pub(crate) fn run(
    shell: &mut impl Shell,
    options: &Options,
    runtime: &tokio::runtime::Runtime,
) -> ExitCode {
    let mut session = Session { options, input: Input::open(shell.completions()), failed: false };
    match session.run(shell, runtime) {
        Ok(()) => {}
        // The reader of the answers has closed the pipe.
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => {}
        Err(e) => return crate::fail(&format!("the session ends: {e}"), 1),
    }

    // At a prompt, the user has already seen each failure.
    let has_prompt = options.command.is_none() && session.input.is_terminal();
    options.status(session.failed && !has_prompt)
}

struct Session<'a> {
    options: &'a Options,
    input: Input,
    failed: bool,
}

impl Session<'_> {
    fn run<S: Shell>(
        &mut self,
        shell: &mut S,
        runtime: &tokio::runtime::Runtime,
    ) -> io::Result<()> {
        if let Some(line) = &self.options.command {
            self.run_line(shell, runtime, line)?;
            return self.finish(shell, runtime);
        }

        loop {
            match self.input.line(&shell.prompt())? {
                Line::InvalidUtf8(_) if !S::CHECKS_ENCODING => {
                    self.failed = true;
                    let answer = Answer::failed("the line is not UTF-8, and is not executed");
                    print_with_causes(&mut io::stdout(), &answer, self.options.style)?;
                }
                Line::Text(line) | Line::InvalidUtf8(line) => {
                    let ends_session = self.run_line(shell, runtime, &line)?;
                    if ends_session {
                        return Ok(());
                    }
                }
                Line::Cancelled => {
                    shell.cancel();
                    continue;
                }
                Line::End => return self.finish(shell, runtime),
            }

            if self.input.is_terminal()
                && let Some(notice) = runtime.block_on(shell.notice_after_command())
            {
                writeln!(io::stdout(), "{notice}")?;
            }
        }
    }

    fn finish(
        &mut self,
        shell: &mut impl Shell,
        runtime: &tokio::runtime::Runtime,
    ) -> io::Result<()> {
        let mut prompter = Prompter { enabled: self.options.interactive, input: &mut self.input };
        let answer = runtime.block_on(Box::pin(shell.finish(&mut prompter)));
        self.print(&answer)
    }

    /// Prints an answer. A continuation line has an empty answer, which prints nothing, even as JSON.
    fn print(&mut self, answer: &Answer) -> io::Result<()> {
        self.failed |= answer.failed;
        if *answer == Answer::default() {
            Ok(())
        } else {
            print_with_causes(&mut io::stdout(), answer, self.options.style)
        }
    }

    /// Runs the command on a line. Returns whether the session should end.
    fn run_line<S: Shell>(
        &mut self,
        shell: &mut S,
        runtime: &tokio::runtime::Runtime,
        line: &str,
    ) -> io::Result<bool> {
        // Editors on Windows begin a file with a byte-order mark.
        let line =
            line.trim_start_matches('\u{feff}').trim_matches(|c: char| c.is_ascii_whitespace());

        // A line that begins with a slash is a path that was pasted by accident.
        let is_comment = S::HAS_BLOCK_COMMENTS && line.starts_with("/*");
        let is_path = line.starts_with('/') && !is_comment && !shell.has_unfinished_command();
        if line.is_empty() || is_path {
            return Ok(false);
        }

        let words = Words::new(line);
        let mut prompter = Prompter { enabled: self.options.interactive, input: &mut self.input };
        let answer = runtime.block_on(Box::pin(shell.command(&words, &mut prompter)));
        self.print(&answer)?;
        Ok(answer.end)
    }
}

fn print_with_causes(out: &mut dyn Write, answer: &Answer, style: Style) -> io::Result<()> {
    print::write(out, answer, style)?;
    for cause in &answer.causes {
        crate::eprint_error(cause);
    }
    Ok(())
}

struct Prompter<'a> {
    enabled: bool,
    input: &'a mut Input,
}

impl Confirm for Prompter<'_> {
    fn confirm(&mut self, prompt: &str) -> bool {
        if !self.enabled {
            return true;
        }

        let mut out = io::stdout();
        if writeln!(out, "{prompt}").and_then(|()| out.flush()).is_err() {
            return false;
        }

        // No answer means no.
        matches!(self.input.token(), Ok(Some(reply)) if reply.eq_ignore_ascii_case("yes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(args: &[&str]) -> Options {
        let args: Vec<String> = args.iter().map(|a| (*a).to_owned()).collect();
        Options::new(&crate::flags::parse(&args, |_| None).flags)
    }

    #[test]
    fn default_layout_depends_on_interactivity() {
        assert_eq!(options(&[]).layout, Layout::Classic);
        assert_eq!(options(&["--interactive=false"]).layout, Layout::Current);
        assert_eq!(options(&["--interactive=false", "--layout=classic"]).layout, Layout::Classic);
        assert_eq!(options(&["--layout=current"]).layout, Layout::Current);
        assert_eq!(options(&["--output=json"]).layout, Layout::Current);
    }

    #[test]
    fn a_failure_has_status_1_unless_strict_exit_is_off() {
        let status = |args: &[&str], failed| format!("{:?}", options(args).status(failed));
        let good = format!("{:?}", ExitCode::SUCCESS);
        let bad = format!("{:?}", ExitCode::FAILURE);
        assert_eq!(status(&[], true), bad);
        assert_eq!(status(&[], false), good);
        assert_eq!(status(&["--strict-exit=false"], true), good);
    }
}
