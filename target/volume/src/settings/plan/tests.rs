//! Tests of reload plans, from TOML text.

use std::path::Path;

use super::*;
use crate::settings::config;

const OLD: &str = r#"
[[target]]
name = "iqn.2026-11.org.example:a"
lun = [{ path = "a0.raw" }, { path = "a1.raw" }]

[[target]]
name = "iqn.2026-11.org.example:b"
lun = [{ same_as = "iqn.2026-11.org.example:a/0" }, { path = "b1.raw" }]
"#;

fn spec(text: &str) -> ServeSpec {
    config::parse("test", text, Path::new("/images"), &|_| None).unwrap()
}

fn between(old: &str, new: &str) -> Result<Plan, Vec<String>> {
    Plan::between(&spec(old), &spec(new), &|_, _| false)
}

/// The plan in short form: `-` removed, `~` changed, `+` added.
fn describe(plan: &Plan) -> Vec<String> {
    let short = |text: String| text.rsplit(':').next().unwrap_or_default().to_owned();
    let mut all = Vec::new();
    all.extend(plan.removed_luns.iter().map(|lun| format!("-{}", short(lun.to_string()))));
    all.extend(plan.removed_targets.iter().map(|name| format!("-{}", short(name.to_string()))));
    all.extend(plan.changed_targets.keys().map(|name| format!("~{}", short(name.to_string()))));
    all.extend(plan.added_targets.keys().map(|name| format!("+{}", short(name.to_string()))));
    all.extend(plan.added_luns.keys().map(|lun| format!("+{}", short(lun.to_string()))));
    all
}

#[test]
fn swapping_serial_numbers_prevents_in_place_lun_update() {
    let with = |a: &str, b: &str| {
        spec(
            &OLD.replace("a0.raw\"", &format!("a0.raw\", {a}"))
                .replace("b1.raw\"", &format!("b1.raw\", {b}")),
        )
    };
    let plan =
        |a, b| Plan::between(&with("serial = '1'", "serial = '2'"), &with(a, b), &|_, _| true).unwrap();
    let updated = plan("serial = '3', read_only = true", "serial = '2', block_size = 4096");
    assert_eq!((describe(&updated), updated.updated_luns.len()), (vec!["-b/1".into(), "+b/1".into()], 1));
    let swapped = plan("serial = '2'", "serial = '1'");
    assert_eq!((swapped.removed_luns.len(), swapped.updated_luns.len()), (3, 0));
}

#[test]
fn plan_contains_only_differences() {
    for (replace, by, expected) in [
        ("", "", vec![]),
        (r#", { path = "a1.raw" }"#, "", vec!["-a/1"]),
        (r#", { path = "b1.raw" }"#, r#", { path = "b1.raw" }, { path = "b2.raw" }"#, vec!["+b/2"]),
        (r#"path = "b1.raw""#, r#"path = "b1.raw", read_only = true"#, vec!["-b/1", "+b/1"]),
        (r#"path = "a1.raw""#, r#"path = "a1.raw", size = "2G""#, vec![]),
        // Replacing a/0 also replaces b/0, which refers to it with `same_as` and so is added last.
        ("a0.raw", "other.raw", vec!["-a/0", "-b/0", "+a/0", "+b/0"]),
    ] {
        let plan = between(OLD, &OLD.replace(replace, by)).unwrap();
        assert_eq!(describe(&plan), expected, "{replace} -> {by}");
    }
}

#[test]
fn export_that_takes_over_an_image_is_not_replaced() {
    let old = spec(OLD);
    let mut new = old.clone();
    new.remove_luns(&"iqn.2026-11.org.example:a".parse().unwrap(), &[0]);
    let plan = Plan::between(&old, &new, &|_, _| false).unwrap();
    assert_eq!((describe(&plan), plan.updated_luns.len()), (vec!["-a/0".into()], 1));
}

#[test]
fn plan_lists_added_removed_and_changed_targets() {
    let third = "[[target]]\nname = \"iqn.2026-11.org.example:c\"\nlun = [{ path = \"c.raw\" }, { same_as = \"iqn.2026-11.org.example:b/1\" }]\n";
    let with = format!("{OLD}{third}");
    assert_eq!(describe(&between(OLD, &with).unwrap()), ["+c", "+c/0", "+c/1"]);
    assert_eq!(describe(&between(&with, OLD).unwrap()), ["-c"]);
    let named = OLD.replacen("lun = [", "alias = \"x\"\nlun = [", 1);
    assert_eq!(describe(&between(OLD, &named).unwrap()), ["~a"]);
    let masked = format!("{OLD}[[target.initiator]]\nname = \"iqn.2026-11.org.example:i\"\n");
    assert_eq!(describe(&between(OLD, &masked).unwrap()), ["~b"]);
}

#[test]
fn all_changed_keys_that_need_a_restart_are_reported() {
    let new = format!(
        "state = \"elsewhere\"\nparent_dirs = [\"p\"]\n[limits]\nsessions = 5\n[[portal]]\nlisten = \"127.0.0.1\"\n{OLD}"
    );
    let restart = between(OLD, &new).unwrap_err();
    assert_eq!(restart, ["[[portal]]", "[limits] or [reservations]", "state", "parent_dirs"]);
    let old = format!("[[portal]]\nlisten = \"127.0.0.1\"\n{OLD}");
    let new = old.replacen("lun = [", "portal_groups = [1]\nlun = [", 1);
    assert_eq!(between(&old, &new).unwrap_err(), ["portal_groups of target iqn.2026-11.org.example:a"]);
}
