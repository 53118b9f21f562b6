//! Checks of the case tables: syntax, unique names and coverage.

use std::collections::BTreeSet;

use super::*;

#[test]
fn all_scripts_parse() {
    for case in cases() {
        case.check().unwrap_or_else(|error| panic!("{}: {error}", case.name));
        assert!(
            case.steps().is_none_or(|steps| !steps.contains('{')),
            "{}: a placeholder is left",
            case.name
        );
    }
}

#[test]
fn case_metadata_is_well_formed() {
    let mut names = BTreeSet::new();
    for case in cases() {
        assert!(names.insert(case.name.clone()), "duplicate case name {}", case.name);
        assert!(case.requirement.ends_with('.') && !case.requirement.contains("  "), "{}", case.requirement);
        assert!(["SPC-", "SAM-5", "SBC-3", "RFC 7143"].iter().any(|it| case.clause.starts_with(it)));
    }
}

#[test]
fn cases_cover_all_groups_and_types() {
    let names: Vec<String> = cases().into_iter().map(|case| case.name).collect();
    let groups: BTreeSet<&str> = names.iter().filter_map(|name| name.split('/').next()).collect();
    let expected = [
        "access",
        "all-tg-pt",
        "aptpl",
        "attention",
        "clear",
        "fence",
        "generation",
        "ignore",
        "in",
        "many",
        "matrix",
        "move",
        "out",
        "preempt",
        "preempt-and-abort",
        "register",
        "release",
        "replace",
        "reserve",
        "reset",
        "second-portal",
        "session",
        "spc-2",
        "spec-i-pt",
        "unregister",
    ];
    assert_eq!(groups.into_iter().collect::<Vec<_>>(), expected);
    for kind in [1, 3, 5, 6, 7, 8] {
        assert!(names.iter().filter(|name| name.contains(&format!("/type-{kind}"))).count() > 150);
    }
}
