//! Decodes text files: UTF-8, or UTF-16 with a byte order mark.

use std::borrow::Cow;

/// The text of a file in UTF-8 or, after a byte order mark, UTF-16. The error names the first invalid line.
pub(crate) fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    let (text, encoding, is_invalid) = encoding_rs::UTF_8.decode(bytes);
    if !is_invalid {
        return Ok(text);
    }

    let valid_part = text.chars().take_while(|c| *c != char::REPLACEMENT_CHARACTER);
    let line = 1 + valid_part.filter(|c| *c == '\n').count();
    Err(format!("line {line} is not valid {}: save the file as UTF-8", encoding.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_all_editors_are_read() {
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let saved: Vec<u8> = "\u{feff}ö = 1\r\n".encode_utf16().flat_map(unit).collect();
            assert_eq!(decode(&saved).unwrap(), "ö = 1\r\n");
            assert!(decode(&saved[..saved.len() - 1]).unwrap_err().starts_with("line 1 is not valid UTF-16"));
        }
        assert_eq!(decode("\u{feff}ö".as_bytes()).unwrap(), "ö");
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_are_named_with_the_line() {
        let latin1 = b"# one\n# \xf6\n";
        assert!(decode(latin1).unwrap_err().starts_with("line 2 is not valid UTF-8"));
        assert!(decode(b"\xff\xfe\0\xd8a\0").unwrap_err().contains("save the file"));
    }
}
