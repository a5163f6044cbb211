//! The texts of OpenMLDB. It stores whatever bytes a program gives it, which need not be UTF-8.

use std::borrow::Cow;

use anyhow::{Context as _, Result};
use encoding_rs::Encoding;

/// The encoding of the texts that are not UTF-8, as `--encoding` names it.
pub(super) type Other = Option<&'static Encoding>;

/// Parses the name of an encoding.
pub(super) fn encoding(name: &str) -> Result<&'static Encoding> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .context("it is not known: give for example gbk, big5, or shift_jis")
}

/// Reads a text; `None`: it is neither UTF-8 nor of the other encoding.
pub(super) fn read(bytes: &[u8], other: Other) -> Option<Cow<'_, str>> {
    match (str::from_utf8(bytes), other) {
        (Ok(text), _) => Some(text.into()),
        (Err(_), Some(other)) => other.decode_without_bom_handling_and_without_replacement(bytes),
        (Err(_), None) => None,
    }
}

/// Why a text cannot be read, and the cure.
pub(super) fn refusal(other: Other) -> String {
    match other {
        Some(other) => format!("neither UTF-8 nor {}", other.name()),
        None => "not UTF-8: name its encoding with --encoding, for example gbk".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_utf_8_is_read_in_the_other_encoding() {
        let gbk = Some(encoding("gbk").unwrap());
        assert_eq!(read("北京".as_bytes(), gbk).unwrap(), "北京");
        assert_eq!(read(b"\xb1\xb1\xbe\xa9", gbk).unwrap(), "北京");
        assert_eq!(read(b"\xb1\xb1\xbe\xa9", None), None);
        assert_eq!(read(b"\xff\xff", gbk), None);
        assert!(refusal(gbk).contains("GBK") && refusal(None).contains("--encoding"));
        assert!(encoding("klingon").unwrap_err().to_string().contains("gbk"));
    }
}
