//! Parses numbers as PostgreSQL writes them.

/// Parses `len_min` to 8 hexadecimal digits. Rejects signs, spaces and `0x`.
pub(crate) fn hex_u32(digits: &[u8], len_min: usize) -> Option<u32> {
    if digits.len() < len_min || digits.len() > 8 {
        return None;
    }
    digits.iter().try_fold(0_u32, |sum, digit| {
        Some((sum << 4) | char::from(*digit).to_digit(16)?)
    })
}

/// Parses a decimal number as PostgreSQL writes it: no sign, spaces or leading zeros.
pub(crate) fn decimal_u64(digits: &[u8]) -> Option<u64> {
    let all_digits = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    if !all_digits || (digits.len() > 1 && digits.first() == Some(&b'0')) {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Like [`decimal_u64`], for 32-bit numbers.
pub(crate) fn decimal_u32(digits: &[u8]) -> Option<u32> {
    decimal_u64(digits).and_then(|number| u32::try_from(number).ok())
}
