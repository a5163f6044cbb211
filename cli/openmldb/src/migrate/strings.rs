//! Decodes OpenMLDB strings. OpenMLDB stores whatever bytes an application sends, which need not be UTF-8.

use std::borrow::Cow;

use anyhow::{Context as _, Result};
use encoding_rs::Encoding;

/// The encoding, given by `--encoding`, for strings that are not UTF-8.
pub(super) type FallbackEncoding = Option<&'static Encoding>;

/// Parses the name of an encoding.
pub(super) fn parse_encoding(name: &str) -> Result<&'static Encoding> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .context("unknown encoding: use for example gbk, big5, or shift_jis")
}

/// Decodes a string. Returns `None` if it is valid in neither UTF-8 nor the fallback encoding.
pub(super) fn decode_text(bytes: &[u8], fallback: FallbackEncoding) -> Option<Cow<'_, str>> {
    match (str::from_utf8(bytes), fallback) {
        (Ok(text), _) => Some(text.into()),
        (Err(_), Some(fallback)) => {
            fallback.decode_without_bom_handling_and_without_replacement(bytes)
        }
        (Err(_), None) => None,
    }
}

/// Returns the part of an error message that explains why a string cannot be decoded.
pub(super) fn decode_error_text(fallback: FallbackEncoding) -> String {
    match fallback {
        Some(fallback) => format!("neither UTF-8 nor {}", fallback.name()),
        None => "not UTF-8: name its encoding with --encoding, for example gbk".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_utf8_uses_the_fallback_encoding() {
        let gbk = Some(parse_encoding("gbk").unwrap());
        assert_eq!(decode_text("北京".as_bytes(), gbk).unwrap(), "北京");
        assert_eq!(decode_text(b"\xb1\xb1\xbe\xa9", gbk).unwrap(), "北京");
        assert_eq!(decode_text(b"\xb1\xb1\xbe\xa9", None), None);
        assert_eq!(decode_text(b"\xff\xff", gbk), None);
        assert!(
            decode_error_text(gbk).contains("GBK")
                && decode_error_text(None).contains("--encoding")
        );
        assert!(parse_encoding("klingon").unwrap_err().to_string().contains("gbk"));
    }
}
