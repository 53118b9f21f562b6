//! Checks that the users, agents and programs of resources exist. It runs none of them, and it blocks.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use crate::cluster::keys::NodeId;
use crate::node_daemon::agent::{Agent, Operation};
use crate::node_daemon::settings::{ClusterSettings, ResourceSettings};

/// For each group that `me` may run, the first resource that could not start there.
pub(super) fn check(cluster: &ClusterSettings, me: NodeId) -> BTreeMap<String, String> {
    let problems = cluster.groups_of(me).filter_map(|group| {
        let named = |spec: &ResourceSettings| Some(format!("resource {}: {}", spec.name, problem(spec)?));
        Some((group.name.clone(), group.resources.iter().find_map(named)?))
    });
    problems.collect()
}

fn problem(spec: &ResourceSettings) -> Option<String> {
    if let Err(error) = spec.launch(Operation::Check, &[], &[]).account() {
        return Some(format!("{error}; create the account"));
    }
    // A dependency may mount the directory or the program.
    let is_independent = spec.after.is_empty();
    if let Some(directory) = spec.directory.as_ref().filter(|directory| is_independent && !directory.is_dir())
    {
        return Some(format!("{} is missing; create it", directory.display()));
    }
    let program = (is_independent || spec.agent != Agent::Commands).then(|| spec.program())?;
    (!is_installed(spec, program)).then(|| format!("{program} is missing or not executable; install it"))
}

/// Searches like execvp(3).
fn is_installed(spec: &ResourceSettings, program: &str) -> bool {
    let directory = spec.directory.as_deref().unwrap_or(Path::new("."));
    let configured =
        spec.environment.iter().rfind(|(name, _)| name == "PATH").map(|(_, path)| OsString::from(path));
    let path = configured.or_else(|| std::env::var_os("PATH")).unwrap_or_else(|| "/bin:/usr/bin".into());
    which::which_in(program, Some(path), directory).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_daemon::settings::parse;

    #[test]
    fn only_what_no_dependency_can_provide_is_reported() {
        for (keys, expected) in [
            (r#"run = ["sh"]"#, None),
            (r#"run = ["sh"], env = { PATH = "/missing" }"#, Some("sh is missing")),
            (r#"run = ["/missing/server"]"#, Some("/missing/server is missing")),
            (r#"run = ["/missing/server"], after = ["mount"]"#, None),
            (r#"run = "x", directory = "/missing""#, Some("/missing is missing")),
            (r#"run = "x", directory = "/missing", after = ["mount"]"#, None),
            (r#"run = "x", user = "missing-user", after = ["mount"]"#, Some("there is no user")),
            (r#"ocf = "missing:Agent", after = ["mount"]"#, Some("missing/Agent is missing")),
        ] {
            let text = format!(
                r#"cluster = "c"
                node = [{{ name = "a", addresses = ["10.0.0.1:1"] }}]
                [[group]]
                name = "g"
                lun = [{{ url = "iscsi://10.0.0.9/iqn.2026-11.org.example:t/0" }}]
                resource = [{{ name = "mount", start = "x" }}, {{ name = "r", {keys} }}]"#
            );
            let cluster = parse("x", &text).unwrap();
            let found = check(&cluster, cluster.node("a").unwrap()).remove("g");
            assert_eq!(found.is_some(), expected.is_some(), "{keys}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{keys}");
        }
    }
}
