//! Detects numbers in text that would change when read into 64 bits.

/// Significant digits that every normal 64-bit float preserves.
const SAFE_DIGITS: usize = 15;
/// The exact decimal form of a 64-bit float has fewer significant digits.
const DIGITS_MAX: usize = 800;

/// Returns whether a decimal number is an integer of 64 bits, or a float that agrees with it in every significant digit.
pub(super) fn fits_64_bits(text: &str) -> bool {
    if !text.contains(['.', 'e', 'E']) {
        return text.parse::<i64>().is_ok() || text.parse::<u64>().is_ok();
    }
    let Ok(float) = text.parse::<f64>() else { return false };
    if text.len() <= SAFE_DIGITS && float.is_normal() {
        return true;
    }
    let written = significant_digits(text);
    // Programs print either the shortest form of a float, or a fixed number of its digits.
    written == significant_digits(&format!("{float:e}"))
        || (1..DIGITS_MAX).contains(&written.len())
            && written == significant_digits(&format!("{float:.*e}", written.len() - 1))
}

fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.chars().filter(char::is_ascii_digit).collect::<String>().trim_matches('0').to_owned()
}
