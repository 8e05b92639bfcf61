//! Filter expressions, such as `zone:a state!=up lag>10s` or plain words.

/// Maximum length of a filter expression. Longer input is truncated.
const FILTER_CHARS_MAX: usize = 60;

/// The unit suffixes for percentages, counts and byte sizes, each with its multiplier. Durations
/// are parsed separately.
const UNITS: [(&str, f64); 8] = [
    ("%", 1.0),
    ("k", 1e3),
    ("M", 1e6),
    ("KiB", 1024.0),
    ("MiB", 1_048_576.0),
    ("GiB", 1_073_741_824.0),
    ("TiB", 1_099_511_627_776.0),
    ("", 1.0),
];

/// A parsed filter expression. An item matches if it satisfies every term, so an empty filter
/// matches everything.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Filter {
    text: String,
    terms: Vec<Term>,
}

#[derive(Clone, Debug, PartialEq)]
enum Term {
    /// Matches items whose text contains the given substring. Examples: `zone:a`, `n7`.
    Contains(String),
    /// Matches items whose text does not contain the given substring. Examples: `state!=up`, `!n7`.
    Excludes(String),
    Above(String, f64),
    Below(String, f64),
}

impl Filter {
    /// Parses a filter expression. Incomplete terms match everything, so that rows do not disappear
    /// while the user is typing.
    pub fn parse(text: &str) -> Self {
        let text: String = text.chars().take(FILTER_CHARS_MAX).collect();
        let terms = text.split_whitespace().filter_map(parse_term).collect();
        Self { text, terms }
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the first term that was ignored because it is incomplete or invalid.
    pub fn first_ignored_term(&self) -> Option<&str> {
        self.text.split_whitespace().find(|word| parse_term(word).is_none())
    }

    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// Returns whether an item matches the filter. `text` is the item's searchable text, such as
    /// `node:n7 zone:a`, and `number` looks up a numeric field by name. A comparison with `>` or
    /// `<` is false if the field's value is unknown.
    pub fn matches(&self, text: &str, number: impl Fn(&str) -> Option<f64>) -> bool {
        let text = text.to_lowercase();
        self.terms.iter().all(|term| match term {
            Term::Contains(word) => text.contains(word),
            Term::Excludes(word) => !text.contains(word),
            Term::Above(name, least) => number(name).is_some_and(|value| value > *least),
            Term::Below(name, most) => number(name).is_some_and(|value| value < *most),
        })
    }
}

fn parse_term(word: &str) -> Option<Term> {
    let lower = word.to_lowercase();
    if let Some((name, value)) = lower.split_once("!=") {
        return (!value.is_empty()).then(|| Term::Excludes(format!("{name}:{value}")));
    }
    if let Some((name, value)) = word.split_once('>') {
        return Some(Term::Above(name.to_lowercase(), parse_value(value)?));
    }
    if let Some((name, value)) = word.split_once('<') {
        return Some(Term::Below(name.to_lowercase(), parse_value(value)?));
    }
    match lower.strip_prefix('!') {
        Some("") => None,
        Some(rest) => Some(Term::Excludes(rest.to_owned())),
        // Treat `state!` as an incomplete `state!=up`.
        None => Some(Term::Contains(lower.trim_end_matches('!').replace('=', ":"))),
    }
}

fn parse_value(text: &str) -> Option<f64> {
    let (sign, magnitude) = text.strip_prefix('-').map_or((1.0, text), |rest| (-1.0, rest));
    if let Some(duration) = proto::duration::parse(magnitude) {
        return Some(sign * duration.as_secs_f64());
    }
    let value =
        |(unit, factor): &(&str, f64)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * factor);
    UNITS.iter().find_map(value).filter(|value| value.is_finite())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches_sample_node(filter: &str) -> bool {
        let number = |name: &str| match name {
            "lag" => Some(12.0),
            "disk" => Some(61.0),
            _ => None,
        };
        Filter::parse(filter).matches("node:n7 zone:a state:down addr:10.0.1.7:7400", number)
    }

    #[test]
    fn every_term_must_match() {
        for filter in ["", "n7", "zone:a", "zone=a", "N7 DOWN", "state!=up", "!n8", "lag>10s"] {
            assert!(matches_sample_node(filter), "{filter}");
        }
        for filter in ["n8", "zone:b", "zone:a n8", "state!=down", "!n7", "lag<10s", "disk>70%"] {
            assert!(!matches_sample_node(filter), "{filter}");
        }
        assert!(matches_sample_node("lag>10000ms disk<0.1k") && !matches_sample_node("lag>1m"));
        assert!(
            matches_sample_node("lag<1m30s lag>-1s")
                && !matches_sample_node("lag>1h30m")
                && !matches_sample_node("lag<80us")
        );
        assert!(
            !matches_sample_node("get>0") && !matches_sample_node("get<9"),
            "unknown values match no comparison"
        );
    }

    #[test]
    fn incomplete_terms_match_everything() {
        for filter in ["zone", "zone:", "state!=", "lag>", "lag>x", "!", "state!"] {
            assert!(matches_sample_node(filter), "{filter}");
        }
        assert_eq!(Filter::parse("n7 lag>x").first_ignored_term(), Some("lag>x"));
        assert_eq!(Filter::parse(&"x".repeat(500)).text().len(), FILTER_CHARS_MAX);
    }
}
