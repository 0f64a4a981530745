//! Decodes text files: UTF-8, or UTF-16 with a byte order mark.

use std::borrow::Cow;

/// The text of a file in UTF-8 or, after a byte order mark, UTF-16. The error says what else the file is.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    match bytes {
        [0xef, 0xbb, 0xbf, text @ ..] => utf8(text),
        [0xff, 0xfe, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => utf16(text, u16::from_be_bytes),
        text => utf8(text),
    }
}

fn utf8(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    std::str::from_utf8(bytes).map(Cow::from).map_err(|error| {
        let before = &bytes[..error.valid_up_to()];
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        format!("line {line} is not valid UTF-8: save the file as UTF-8")
    })
}

/// Leaves out half a character at the end: a stream is read in parts.
fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<Cow<'_, str>, String> {
    let units: Vec<u16> = bytes.as_chunks().0.iter().map(|pair| unit(*pair)).collect();
    String::from_utf16(&units)
        .map(Cow::from)
        .map_err(|_| "the text is not valid UTF-16: save the file as UTF-8".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_all_editors_are_read() {
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let saved: Vec<u8> = "\u{feff}ö = 1\r\n".encode_utf16().flat_map(unit).collect();
            assert_eq!(decode(&saved).unwrap(), "ö = 1\r\n");
            assert_eq!(decode(&saved[..saved.len() - 1]).unwrap(), "ö = 1\r");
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
