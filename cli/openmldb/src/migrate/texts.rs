//! Decodes OpenMLDB strings. OpenMLDB stores whatever bytes an application sends, which need not be UTF-8.

use std::borrow::Cow;

use anyhow::{Context as _, Result};
use encoding_rs::Encoding;

/// The encoding, given by `--encoding`, for strings that are not UTF-8.
pub(super) type Other = Option<&'static Encoding>;

/// Parses the name of an encoding.
pub(super) fn encoding(name: &str) -> Result<&'static Encoding> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .context("unknown encoding: use for example gbk, big5, or shift_jis")
}

/// Decodes a string. Returns `None` if it is valid in neither UTF-8 nor the fallback encoding.
pub(super) fn read(bytes: &[u8], fallback: Other) -> Option<Cow<'_, str>> {
    match (str::from_utf8(bytes), fallback) {
        (Ok(text), _) => Some(text.into()),
        (Err(_), Some(fallback)) => {
            fallback.decode_without_bom_handling_and_without_replacement(bytes)
        }
        (Err(_), None) => None,
    }
}

/// Returns the part of an error message that explains why a string cannot be decoded.
pub(super) fn refusal(fallback: Other) -> String {
    match fallback {
        Some(fallback) => format!("neither UTF-8 nor {}", fallback.name()),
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
