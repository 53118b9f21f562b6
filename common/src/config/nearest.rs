//! "Did you mean" suggestions for mistyped names.

/// The known name closest to `name`, if it is close enough to be a typo.
pub fn of<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let fold = |text: &str| text.to_lowercase().replace(['-', '_'], "");
    let wanted = fold(name);
    known
        .into_iter()
        .map(|known| (strsim::damerau_levenshtein(&wanted, &fold(known)), known))
        .filter(|(distance, known)| *distance <= known.len() / 3)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, known)| known)
}

/// The names between backticks in `message`. For an unknown field, serde gives its name and then the valid ones.
pub fn quoted_names(message: &str) -> impl Iterator<Item = &str> {
    message.split('`').skip(1).step_by(2)
}

#[cfg(test)]
mod tests {
    use super::of;

    #[test]
    fn name_is_suggested_only_if_similar_to_the_input() {
        let known = ["path", "size", "read_only", "format"];
        assert_eq!(of("pth", known), Some("path"));
        assert_eq!(of("readonly", known), Some("read_only"));
        assert_eq!(of("Read-Only", known), Some("read_only"));
        assert_eq!(of("fromat", known), Some("format"));
        assert_eq!(of("banana", known), None);
        assert_eq!(of("", known), None);
    }
}
