//! Parses ISO 8601 durations of days and time, such as `P1DT2H3M4.5S`, which Kafka's `by_duration:` settings use.

const DATE_UNITS_MS: [(char, f64); 1] = [('D', 86_400_000.0)];
const TIME_UNITS_MS: [(char, f64); 3] = [('H', 3_600_000.0), ('M', 60_000.0), ('S', 1_000.0)];

/// Parses a non-negative duration into milliseconds, ignoring case. Returns `None` for any other text.
/// As in Java, only the seconds may have a fraction.
#[must_use]
pub fn parse_iso_ms(text: &str) -> Option<i64> {
    let text = text.to_ascii_uppercase();
    let amounts = text.strip_prefix('P').filter(|amounts| amounts.ends_with(['D', 'H', 'M', 'S']))?;
    let (date, time) = amounts.split_once('T').unwrap_or((amounts, ""));

    let total_ms = sum_ms(date, &DATE_UNITS_MS)? + sum_ms(time, &TIME_UNITS_MS)?;
    Some(total_ms.round() as i64)
}

/// Sums `<number><unit>` pairs whose units appear in the order of `units_ms`.
fn sum_ms(mut text: &str, units_ms: &[(char, f64)]) -> Option<f64> {
    let mut sum_ms = 0.0;
    for &(unit, unit_ms) in units_ms {
        let Some((number, rest)) = text.split_once(unit) else { continue };

        let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let is_allowed = match number.split_once('.') {
            None => is_digits(number),
            Some((whole, part)) => unit == 'S' && is_digits(whole) && is_digits(part),
        };

        sum_ms += number.parse::<f64>().ok().filter(|_| is_allowed)? * unit_ms;
        text = rest;
    }
    text.is_empty().then_some(sum_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_and_times_are_added() {
        for (text, ms) in [
            ("PT1H", 3_600_000),
            ("P1D", 86_400_000),
            ("P1DT2H3M4.5S", 93_784_500),
            ("pt0.1s", 100),
            ("PT5M", 300_000),
        ] {
            assert_eq!(parse_iso_ms(text), Some(ms), "{text}");
        }
    }

    #[test]
    fn malformed_and_negative_durations_are_rejected() {
        for text in [
            "", "P", "PT", "P1DT", "x", "-PT1H", "PT-1H", "PT1M1H", "P1H", "P1M", "1H", "PT1", "PTS",
            "PT1.5H",
        ] {
            assert_eq!(parse_iso_ms(text), None, "{text}");
        }
    }
}
