//! Opens the input files, decompresses them and converts them to UTF-8.

use std::io::{self, IsTerminal as _, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;
use stela_common::fs;

use super::{lines, pipe};

/// The size of the prefix that is inspected to detect the format.
const HEAD_BYTES: u64 = 1 << 20;
/// The extensions of the files that are imported from a directory. Other files are reported and skipped.
const DATA_EXTENSIONS: [&str; 9] =
    [".csv", ".tsv", ".tab", ".txt", ".dat", ".json", ".jsonl", ".ndjson", ".parquet"];
const COMPRESSED_EXTENSIONS: [&str; 3] = [".gz", ".zst", ".zstd"];

/// The encoding of the input.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TextEncoding {
    /// UTF-8, or UTF-16 if detected.
    Unicode,
    /// UTF-8, without guessing UTF-16 from the content.
    Utf8,
    /// Arbitrary bytes, which are stored unchanged.
    Binary,
    Other(&'static Encoding),
}

/// Parses the name of an encoding.
pub(super) fn parse_encoding(name: &str) -> Result<TextEncoding> {
    match name {
        "binary" => Ok(TextEncoding::Binary),
        _ if Encoding::for_label(name.as_bytes()) == Some(UTF_8) => Ok(TextEncoding::Utf8),
        _ => Encoding::for_label(name.as_bytes()).map(TextEncoding::Other).context(
            "unknown encoding: use for example windows-1252, iso-8859-2, shift_jis, or binary",
        ),
    }
}

/// The input of an import.
pub(super) enum Input {
    /// A file, which can be read more than once.
    File(PathBuf),
    /// Standard input or a pipe. `head` buffers the first bytes so that they can be read again.
    Stream { head: Vec<u8>, rest: Option<Box<dyn Read + Send>> },
}

impl Input {
    /// Opens a file or, without a path, standard input.
    pub(super) fn open(path: Option<&Path>, encoding: TextEncoding) -> Result<Self> {
        let raw: Box<dyn Read + Send> = match path {
            None => {
                if io::stdin().is_terminal() {
                    stela_terminal::eprint_status("reading rows from the terminal, up to Ctrl-D");
                }
                Box::new(io::stdin())
            }
            Some(path) => {
                let name = path.display();
                let error_context =
                    || format!("cannot read {name}: give a file, or - for standard input");
                let file = fs::open_read(path).with_context(error_context)?;
                if file.metadata().with_context(error_context)?.is_file() {
                    return Ok(Self::File(path.to_owned()));
                }
                Box::new(file)
            }
        };

        // A stream cannot be rewound, so the part from which its format is detected is kept.
        let name = path.map_or_else(|| "standard input".into(), |path| path.display().to_string());
        let reader = decoded(raw, encoding, &name)?;
        let (head, rest) = pipe::read_head(reader, |head| missing_head_bytes(head).is_none())
            .with_context(|| format!("cannot read {name}"))?;
        Ok(Self::Stream { head, rest: Some(Box::new(rest)) })
    }

    /// Whether the input is a regular file, which can be scanned completely before the import.
    pub(super) fn is_file(&self) -> bool {
        matches!(self, Self::File(_))
    }

    /// Returns the start of the decoded text. If more follows, it is truncated to the last complete line.
    pub(super) fn head(&self, encoding: TextEncoding) -> Result<Vec<u8>> {
        let mut head = match self {
            Self::Stream { head, .. } => head.clone(),
            Self::File(path) => {
                let mut head = Vec::new();
                let name = path.display().to_string();
                let mut reader = decoded(Box::new(fs::open_read(path)?), encoding, &name)?;
                while let Some(missing_bytes) = missing_head_bytes(&head) {
                    let read = (&mut reader).take(missing_bytes).read_to_end(&mut head);
                    if read.with_context(|| format!("cannot read {name}"))? == 0 {
                        break;
                    }
                }
                head
            }
        };

        if missing_head_bytes(&head).is_none()
            && let Some(end) = head.iter().rposition(|c| matches!(c, b'\n' | b'\r'))
        {
            head.truncate(end + 1);
        }
        Ok(head)
    }

    /// Returns a reader from the start of the text without consuming the input. For a stream, it covers only the
    /// buffered head.
    pub(super) fn reread(&self, encoding: TextEncoding) -> Result<Box<dyn Read + Send>> {
        match self {
            Self::File(path) => {
                decoded(Box::new(fs::open_read(path)?), encoding, &path.display().to_string())
            }
            Self::Stream { .. } => Ok(Box::new(io::Cursor::new(self.head(encoding)?))),
        }
    }

    /// Returns a reader over the entire text. For a stream, this works only once.
    pub(super) fn full_reader(&mut self, encoding: TextEncoding) -> Result<Box<dyn Read + Send>> {
        match self {
            Self::Stream { head, rest } => {
                let head = std::mem::take(head);
                let rest = rest.take().context("the input stream was already consumed")?;
                Ok(Box::new(io::Cursor::new(head).chain(rest)))
            }
            Self::File(_) => self.reread(encoding),
        }
    }

    /// Opens the raw file if it is Parquet.
    pub(super) fn open_parquet(&self) -> Result<Option<std::fs::File>> {
        let Self::File(path) = self else { return Ok(None) };
        let mut file = fs::open_read(path)?;
        let mut magic = Vec::new();
        (&mut file).take(4).read_to_end(&mut magic)?;
        Ok((magic == b"PAR1").then_some(file))
    }
}

/// Returns how many more bytes to read into the head, if any. A long first line is read to its end, because the format
/// is detected from it.
fn missing_head_bytes(head: &[u8]) -> Option<u64> {
    let length = head.len() as u64;
    if length < HEAD_BYTES {
        return Some(HEAD_BYTES - length);
    }

    let is_in_first_line = head.len() < lines::MAX_LINE_BYTES
        && memchr::memchr2(b'\n', b'\r', head.trim_ascii_start()).is_none();
    is_in_first_line.then_some(HEAD_BYTES)
}

/// Wraps `raw` in a reader that decompresses it and converts it to UTF-8.
fn decoded(
    raw: Box<dyn Read + Send>,
    text: TextEncoding,
    name: &str,
) -> Result<Box<dyn Read + Send>> {
    let (magic, raw) = peek_magic(raw).with_context(|| format!("cannot read {name}"))?;
    let plain: Box<dyn Read + Send> = match magic[..] {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(raw)),
        [0x28, 0xb5, 0x2f, 0xfd] => Box::new(zstd::Decoder::new(raw)?),
        [b'P', b'K', 3, 4] => {
            bail!("{name} is an archive or a workbook: unpack it, or save its sheet as CSV")
        }
        [0xd0, 0xcf, 0x11, 0xe0] => bail!("{name} is an Excel workbook: save its sheet as CSV"),
        [b'P', b'A', b'R', b'1'] => bail!("{name}: give Parquet as a file, not as a stream"),
        [b'B', b'Z', b'h', _] | [0xfd, b'7', b'z', b'X'] => {
            bail!(
                "{name} is compressed in a way that is not supported: unpack it into a pipe, as xzcat or bzcat do: xzcat FILE | stela import ... -"
            )
        }
        _ => raw,
    };

    // The encoding can be recognized only after decompression.
    let (magic, plain) = peek_magic(plain).with_context(|| format!("cannot read {name}"))?;
    let encoding = match (text, &magic[..]) {
        (TextEncoding::Binary, _) => return Ok(plain),
        (TextEncoding::Other(encoding), _) => Some(encoding),
        // UTF-16 without a byte-order mark: every other byte of ASCII text is 0.
        (TextEncoding::Unicode, [first, 0, third, 0]) if *first != 0 && *third != 0 => {
            Some(UTF_16LE)
        }
        (TextEncoding::Unicode, [0, second, 0, fourth]) if *second != 0 && *fourth != 0 => {
            Some(UTF_16BE)
        }
        (TextEncoding::Unicode | TextEncoding::Utf8, _) => None,
    };

    let decoder = DecodeReaderBytesBuilder::new()
        .encoding(encoding)
        .bom_override(true)
        .strip_bom(true)
        .utf8_passthru(true)
        .build(plain);
    Ok(Box::new(decoder))
}

/// Returns the first four bytes and a reader that still yields them.
fn peek_magic(mut reader: Box<dyn Read + Send>) -> io::Result<(Vec<u8>, Box<dyn Read + Send>)> {
    let mut magic = Vec::new();
    (&mut reader).take(4).read_to_end(&mut magic)?;
    Ok((magic.clone(), Box::new(io::Cursor::new(magic).chain(reader))))
}

/// Expands the arguments into the files to import and the directory entries to skip. A directory expands to its files,
/// sorted by name. `None` stands for standard input.
pub(super) fn expand_paths(paths: &[PathBuf]) -> Result<(Vec<Option<PathBuf>>, Vec<PathBuf>)> {
    if paths.is_empty() {
        return Ok((vec![None], Vec::new()));
    }

    let mut files = Vec::new();
    let mut skipped = Vec::new();
    for path in paths {
        if path == Path::new("-") {
            files.push(None);
        } else if path.is_dir() {
            let error_context = || format!("cannot read the directory {}", path.display());
            let entries = fs::read_dir(path).with_context(error_context)?;
            let count_before = files.len();
            for file in entries {
                if file.is_file() && stem(&file).is_some() {
                    files.push(Some(file));
                } else {
                    skipped.push(file);
                }
            }

            if files.len() == count_before {
                bail!(
                    "{} has no file whose name ends with one of {}",
                    path.display(),
                    DATA_EXTENSIONS.join(", ")
                );
            }
        } else {
            files.push(Some(path.clone()));
        }
    }
    Ok((files, skipped))
}

/// Returns the file name without its data and compression extensions, or `None` if it has no data extension or is
/// hidden.
pub(super) fn stem(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_string_lossy().into_owned();
    let unpacked = strip_extension(&name, &COMPRESSED_EXTENSIONS).unwrap_or(name);
    strip_extension(&unpacked, &DATA_EXTENSIONS)
        .filter(|stem| !stem.is_empty() && !stem.starts_with('.'))
}

/// Removes the first of `extensions` with which `name` ends, ignoring case. Returns `None` if it has none of them.
fn strip_extension(name: &str, extensions: &[&str]) -> Option<String> {
    for extension in extensions {
        if let Some(start) = name.len().checked_sub(extension.len())
            && let Some((stem, suffix)) = name.split_at_checked(start)
            && suffix.eq_ignore_ascii_case(extension)
        {
            return Some(stem.to_owned());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn read(bytes: &[u8], text: TextEncoding) -> Result<String> {
        let mut out = String::new();
        decoded(Box::new(io::Cursor::new(bytes.to_vec())), text, "x")?.read_to_string(&mut out)?;
        Ok(out)
    }

    #[test]
    fn every_encoding_becomes_utf_8() {
        let wide = |text: &str, big: bool| -> Vec<u8> {
            let bytes = |c: u16| if big { c.to_be_bytes() } else { c.to_le_bytes() };
            text.encode_utf16().flat_map(bytes).collect()
        };
        let want = "key,Zürich\n";
        for bytes in [
            want.as_bytes().to_vec(),
            format!("\u{feff}{want}").into_bytes(),
            wide(&format!("\u{feff}{want}"), false),
            wide(&format!("\u{feff}{want}"), true),
            wide(want, false),
            wide(want, true),
        ] {
            assert_eq!(read(&bytes, TextEncoding::Unicode).unwrap(), want);
        }
        let old = b"key,Z\xfcrich\n";
        assert_eq!(read(old, parse_encoding("latin1").unwrap()).unwrap(), want);
        assert!(parse_encoding("klingon").is_err());
        let mut kept = Vec::new();
        let from = decoded(Box::new(io::Cursor::new(old)), TextEncoding::Unicode, "x");
        from.unwrap().read_to_end(&mut kept).unwrap();
        assert_eq!(kept, old, "bytes of an unknown encoding are not replaced");
    }

    #[test]
    fn compressed_files_are_decoded_and_archives_rejected() {
        let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gz.write_all("a,b\n".as_bytes()).unwrap();
        let gz = gz.finish().unwrap();
        assert_eq!(read(&gz, TextEncoding::Unicode).unwrap(), "a,b\n");
        assert_eq!(
            read(&gz.repeat(2), TextEncoding::Unicode).unwrap(),
            "a,b\na,b\n",
            "of several parts"
        );
        let zst = zstd::encode_all(&b"a,b\n"[..], 0).unwrap();
        assert_eq!(read(&zst, TextEncoding::Unicode).unwrap(), "a,b\n");
        let message = read(b"PK\x03\x04xxxx", TextEncoding::Unicode).unwrap_err().to_string();
        assert!(message.contains("CSV"), "{message}");
    }

    #[test]
    fn directory_expands_to_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(&fs::Disk::real(), path("north")).unwrap();
        for name in ["b.csv", "a.CSV.gz", "README.md", ".x.csv"] {
            fs::write(path(name), b"x").unwrap();
        }

        let (inputs, others) = expand_paths(&[dir.path().to_owned(), "-".into()]).unwrap();
        assert_eq!(inputs, [Some(path("a.CSV.gz")), Some(path("b.csv")), None]);
        assert_eq!(others, [path(".x.csv"), path("README.md"), path("north")]);

        assert_eq!(stem(&path("a.CSV.gz")).as_deref(), Some("a"));
        assert_eq!(stem(&path("10.4.2 north.tsv")).as_deref(), Some("10.4.2 north"));

        assert_eq!(expand_paths(&[]).unwrap().0, [None]);
        let empty = tempfile::tempdir().unwrap();
        assert!(expand_paths(&[empty.path().to_owned()]).unwrap_err().to_string().contains(".csv"));
    }
}
