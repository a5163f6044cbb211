//! Opens the files that an import names, and makes text of them: decompressed, and in UTF-8.

use std::io::{self, IsTerminal as _, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use encoding_rs_io::DecodeReaderBytesBuilder;
use stela_common::fs;

use super::{lines, pipe};

/// The bytes of a text that are looked at before its first row is read.
const HEAD: u64 = 1 << 20;
/// The files of a directory that are read. Others are named.
const ENDS: [&str; 9] =
    [".csv", ".tsv", ".tab", ".txt", ".dat", ".json", ".jsonl", ".ndjson", ".parquet"];
const PACKED: [&str; 3] = [".gz", ".zst", ".zstd"];

/// The encoding of a text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Text {
    /// UTF-8, or UTF-16 if the text shows it.
    Unicode,
    /// UTF-8, whatever the text shows.
    Utf8,
    /// Any bytes, which are stored as they are.
    Binary,
    Other(&'static Encoding),
}

/// Parses the name of an encoding.
pub(super) fn encoding(name: &str) -> Result<Text> {
    match name {
        "binary" => Ok(Text::Binary),
        _ if Encoding::for_label(name.as_bytes()) == Some(UTF_8) => Ok(Text::Utf8),
        _ => Encoding::for_label(name.as_bytes()).map(Text::Other).context(
            "it is not known: give for example windows-1252, iso-8859-2, shift_jis, or binary",
        ),
    }
}

/// What an import reads.
pub(super) enum Input {
    /// A file, which can be read more than once.
    File(PathBuf),
    /// Standard input or a pipe: its first bytes, which are read again, and the rest.
    Stream { head: Vec<u8>, rest: Option<Box<dyn Read + Send>> },
}

impl Input {
    /// Opens a file or, without a path, standard input.
    pub(super) fn open(path: Option<&Path>, text: Text) -> Result<Self> {
        let raw: Box<dyn Read + Send> = match path {
            None => {
                if io::stdin().is_terminal() {
                    stela_terminal::tell("reading rows from the terminal, up to Ctrl-D");
                }
                Box::new(io::stdin())
            }
            Some(path) => {
                let name = path.display();
                let cannot = || format!("cannot read {name}: give a file, or - for standard input");
                let file = fs::open_read(path).with_context(cannot)?;
                if file.metadata().with_context(cannot)?.is_file() {
                    return Ok(Self::File(path.to_owned()));
                }
                Box::new(file)
            }
        };
        let name = path.map_or_else(|| "standard input".into(), |path| path.display().to_string());
        let (head, rest) = pipe::begin(decoded(raw, text, &name)?, |head| missing(head).is_none())
            .with_context(|| format!("cannot read {name}"))?;
        Ok(Self::Stream { head, rest: Some(Box::new(rest)) })
    }

    /// Whether all of it can be looked at before the import.
    pub(super) fn is_file(&self) -> bool {
        matches!(self, Self::File(_))
    }

    /// The beginning of the text, up to the end of a line if there is more.
    pub(super) fn head(&self, text: Text) -> Result<Vec<u8>> {
        let mut head = match self {
            Self::Stream { head, .. } => head.clone(),
            Self::File(path) => {
                let mut head = Vec::new();
                let name = path.display().to_string();
                let mut from = decoded(Box::new(fs::open_read(path)?), text, &name)?;
                while let Some(wanted) = missing(&head) {
                    let read = (&mut from).take(wanted).read_to_end(&mut head);
                    if read.with_context(|| format!("cannot read {name}"))? == 0 {
                        break;
                    }
                }
                head
            }
        };
        if missing(&head).is_none()
            && let Some(end) = head.iter().rposition(|c| matches!(c, b'\n' | b'\r'))
        {
            head.truncate(end + 1);
        }
        Ok(head)
    }

    /// The whole text, to be read once more. Of a stream, this is only what was looked at.
    pub(super) fn again(&self, text: Text) -> Result<Box<dyn Read + Send>> {
        match self {
            Self::File(path) => {
                decoded(Box::new(fs::open_read(path)?), text, &path.display().to_string())
            }
            Self::Stream { .. } => Ok(Box::new(io::Cursor::new(self.head(text)?))),
        }
    }

    /// The whole text. A stream can be read only once.
    pub(super) fn whole(&mut self, text: Text) -> Result<Box<dyn Read + Send>> {
        match self {
            Self::Stream { head, rest } => {
                let (head, rest) =
                    (std::mem::take(head), rest.take().context("it was read before")?);
                Ok(Box::new(io::Cursor::new(head).chain(rest)))
            }
            Self::File(_) => self.again(text),
        }
    }

    /// Opens the file itself, if it is Parquet.
    pub(super) fn parquet(&self) -> Result<Option<std::fs::File>> {
        let Self::File(path) = self else { return Ok(None) };
        let mut file = fs::open_read(path)?;
        let mut magic = Vec::new();
        (&mut file).take(4).read_to_end(&mut magic)?;
        Ok((magic == b"PAR1").then_some(file))
    }
}

/// The number of bytes that the head of a text still lacks, if any. A long first line is read to its end, because the format
/// is recognized from it.
fn missing(head: &[u8]) -> Option<u64> {
    let length = head.len() as u64;
    if length < HEAD {
        return Some(HEAD - length);
    }
    (head.len() < lines::LONGEST
        && memchr::memchr2(b'\n', b'\r', head.trim_ascii_start()).is_none())
    .then_some(HEAD)
}

/// The text of a file: decompressed, and converted to UTF-8.
fn decoded(raw: Box<dyn Read + Send>, text: Text, name: &str) -> Result<Box<dyn Read + Send>> {
    let (magic, raw) = begin(raw).with_context(|| format!("cannot read {name}"))?;
    let plain: Box<dyn Read + Send> = match magic[..] {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(raw)),
        [0x28, 0xb5, 0x2f, 0xfd] => Box::new(zstd::Decoder::new(raw)?),
        [b'P', b'K', 3, 4] => {
            bail!("{name} is an archive or a workbook: unpack it, or save its sheet as CSV")
        }
        [0xd0, 0xcf, 0x11, 0xe0] => bail!("{name} is a workbook of Excel: save its sheet as CSV"),
        [b'P', b'A', b'R', b'1'] => bail!("{name}: give Parquet as a file, not as a stream"),
        [b'B', b'Z', b'h', _] | [0xfd, b'7', b'z', b'X'] => {
            bail!(
                "{name} is compressed in a way that is not supported: unpack it into a pipe, as xzcat or bzcat do: xzcat FILE | stela import ... -"
            )
        }
        _ => raw,
    };
    let (magic, plain) = begin(plain).with_context(|| format!("cannot read {name}"))?;
    let encoding = match (text, &magic[..]) {
        (Text::Binary, _) => return Ok(plain),
        (Text::Other(encoding), _) => Some(encoding),
        // UTF-16 without a byte-order mark: the other half of ASCII characters is 0.
        (Text::Unicode, [first, 0, third, 0]) if *first != 0 && *third != 0 => Some(UTF_16LE),
        (Text::Unicode, [0, second, 0, fourth]) if *second != 0 && *fourth != 0 => Some(UTF_16BE),
        (Text::Unicode | Text::Utf8, _) => None,
    };
    let decoder = DecodeReaderBytesBuilder::new()
        .encoding(encoding)
        .bom_override(true)
        .strip_bom(true)
        .utf8_passthru(true)
        .build(plain);
    Ok(Box::new(decoder))
}

/// Returns the first four bytes, and the reader with them.
fn begin(mut from: Box<dyn Read + Send>) -> io::Result<(Vec<u8>, Box<dyn Read + Send>)> {
    let mut magic = Vec::new();
    (&mut from).take(4).read_to_end(&mut magic)?;
    Ok((magic.clone(), Box::new(io::Cursor::new(magic).chain(from))))
}

/// The files that the arguments name, and files of directories that are not read. A directory stands for its files, in
/// the order of their names. `None` is standard input.
pub(super) fn files(named: &[PathBuf]) -> Result<(Vec<Option<PathBuf>>, Vec<PathBuf>)> {
    if named.is_empty() {
        return Ok((vec![None], Vec::new()));
    }
    let (mut found, mut others) = (Vec::new(), Vec::new());
    for path in named {
        if path == Path::new("-") {
            found.push(None);
        } else if path.is_dir() {
            let cannot = || format!("cannot read the directory {}", path.display());
            let inside = fs::read_dir(path).with_context(cannot)?;
            let before = found.len();
            for file in inside {
                if file.is_file() && stem(&file).is_some() {
                    found.push(Some(file));
                } else {
                    others.push(file);
                }
            }
            if found.len() == before {
                bail!(
                    "{} has no file whose name ends with one of {}",
                    path.display(),
                    ENDS.join(", ")
                );
            }
        } else {
            found.push(Some(path.clone()));
        }
    }
    Ok((found, others))
}

/// The name of a file without the end that says what it is. `None`: it has no such end, or is hidden.
pub(super) fn stem(path: &Path) -> Option<String> {
    let name = path.file_name()?.to_string_lossy().into_owned();
    let without = |name: &str, ends: &[&str]| {
        let end = ends.iter().find(|end| {
            let at = name.len().checked_sub(end.len());
            at.and_then(|at| name.get(at..)).is_some_and(|last| last.eq_ignore_ascii_case(end))
        });
        end.map(|end| name[..name.len() - end.len()].to_owned())
    };
    let unpacked = without(&name, &PACKED).unwrap_or(name);
    without(&unpacked, &ENDS).filter(|stem| !stem.is_empty() && !stem.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn read(bytes: &[u8], text: Text) -> Result<String> {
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
            assert_eq!(read(&bytes, Text::Unicode).unwrap(), want);
        }
        let old = b"key,Z\xfcrich\n";
        assert_eq!(read(old, encoding("latin1").unwrap()).unwrap(), want);
        assert!(encoding("klingon").is_err());
        let mut kept = Vec::new();
        let from = decoded(Box::new(io::Cursor::new(old)), Text::Unicode, "x");
        from.unwrap().read_to_end(&mut kept).unwrap();
        assert_eq!(kept, old, "bytes of an unknown encoding are not replaced");
    }

    #[test]
    fn compressed_files_are_unpacked_and_others_named() {
        let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gz.write_all("a,b\n".as_bytes()).unwrap();
        let gz = gz.finish().unwrap();
        assert_eq!(read(&gz, Text::Unicode).unwrap(), "a,b\n");
        assert_eq!(read(&gz.repeat(2), Text::Unicode).unwrap(), "a,b\na,b\n", "of several parts");
        let zst = zstd::encode_all(&b"a,b\n"[..], 0).unwrap();
        assert_eq!(read(&zst, Text::Unicode).unwrap(), "a,b\n");
        let told = read(b"PK\x03\x04xxxx", Text::Unicode).unwrap_err().to_string();
        assert!(told.contains("CSV"), "{told}");
    }

    #[test]
    fn a_directory_stands_for_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(&fs::Disk::real(), path("north")).unwrap();
        for name in ["b.csv", "a.CSV.gz", "README.md", ".x.csv"] {
            fs::write(path(name), b"x").unwrap();
        }
        let (found, others) = files(&[dir.path().to_owned(), "-".into()]).unwrap();
        assert_eq!(found, [Some(path("a.CSV.gz")), Some(path("b.csv")), None]);
        assert_eq!(others, [path(".x.csv"), path("README.md"), path("north")]);
        assert_eq!(stem(&path("a.CSV.gz")).as_deref(), Some("a"));
        assert_eq!(stem(&path("10.4.2 north.tsv")).as_deref(), Some("10.4.2 north"));
        assert_eq!(files(&[]).unwrap().0, [None]);
        let empty = tempfile::tempdir().unwrap();
        assert!(files(&[empty.path().to_owned()]).unwrap_err().to_string().contains(".csv"));
    }
}
