//! The part of `node --check` that concerns resources: users, the watchdog device, and the parameters and
//! timeouts of OCF agents.

use lunkeep_common::config::nearest;
use roxmltree::{Document, Node};
use rustix::fs::{Access, access};

use crate::cluster::keys::NodeId;
use crate::node_daemon::agent::{Agent, OCF_ERR_ARGS, OCF_ERR_CONFIGURED, OCF_ERR_UNIMPLEMENTED, Operation};
use crate::node_daemon::ocf::{self, MetadataError, Output};
use crate::node_daemon::settings::{ClusterSettings, ResourceSettings};

/// Parameters that the OCF shell library reads. They are valid although an agent's metadata omits them.
const IMPLICIT: [&str; 4] = ["trace_ra", "trace_file", "trace_dir", "OCF_CHECK_LEVEL"];

#[derive(Debug, Default)]
pub struct Findings {
    /// Problems that keep a resource from starting.
    pub errors: Vec<String>,
    /// Warnings, for example that an agent's validation failed, perhaps only because its storage is not
    /// attached.
    pub notes: Vec<String>,
}

impl Findings {
    fn error(error: impl ToString) -> Self {
        Self { errors: vec![error.to_string()], notes: Vec::new() }
    }
}

/// Checks the resources that `node` may run. Runs their OCF agents synchronously.
pub fn check_resources(cluster: &ClusterSettings, node: NodeId) -> Findings {
    let mut all = Findings::default();
    // Only check access, because opening the watchdog would arm it.
    if let Some(device) = &cluster.watchdog
        && let Err(error) = access(device, Access::WRITE_OK)
    {
        all.errors.push(format!("cannot use the watchdog device {}: {error}", device.display()));
    }
    let mut cluster = cluster.clone();
    ocf::load_timeouts(&mut cluster, node);
    for group in cluster.groups_of(node) {
        all.notes.extend(
            group.migration_obstacle().map(|why| format!("group {} cannot be moved: {why}", group.name)),
        );
        for spec in &group.resources {
            let found = match spec.launch(Operation::Check, &[], &[]).account() {
                Ok(_) if spec.agent == Agent::Qemu => {
                    guest_problem(spec).map(Findings::error).unwrap_or_default()
                }
                Ok(_) if spec.agent != Agent::Ocf => continue,
                Ok(_) => check_agent(spec).unwrap_or_else(Findings::error),
                Err(error) => Findings::error(error),
            };
            let named = |text| format!("resource {} of {}: {text}", spec.name, group.name);
            all.errors.extend(found.errors.into_iter().map(named));
            all.notes.extend(found.notes.into_iter().map(named));
        }
    }
    all
}

/// Why the command line of the guest `spec` cannot run on this node.
pub(in crate::node_daemon) fn guest_problem(spec: &ResourceSettings) -> Option<String> {
    match ocf::check_guest(spec) {
        Ok(Output { code: 0, .. }) => None,
        Ok(output) => Some(output.last_error_line().to_owned()),
        Err(error) => Some(format!("cannot check its command line: {error}")),
    }
}

fn check_agent(spec: &ResourceSettings) -> Result<Findings, MetadataError> {
    let text = ocf::metadata(spec)?;
    let metadata = ocf::parse(&text)?;
    let given = spec.environment.iter().filter_map(|(name, _)| name.strip_prefix("OCF_RESKEY_"));
    let errors = parameters(&metadata, &given.collect::<Vec<_>>());
    let mut findings = Findings { errors, notes: short_timeouts(spec, &metadata) };
    if findings.errors.is_empty() {
        match ocf::validate(spec) {
            Ok(Output { code: 0 | OCF_ERR_UNIMPLEMENTED, .. }) => {}
            Ok(output @ Output { code: OCF_ERR_ARGS | OCF_ERR_CONFIGURED, .. }) => {
                findings.errors.push(format!("`validate-all` {}", output.failure()));
            }
            Ok(output) => findings.notes.push(format!("`validate-all` {}", output.failure())),
            Err(error) => findings.notes.push(format!("cannot run `validate-all`: {error}")),
        }
    }
    Ok(findings)
}

/// Compares the `given` parameters with the agent's metadata.
fn parameters(document: &Document<'_>, given: &[&str]) -> Vec<String> {
    let known: Vec<Node<'_, '_>> =
        document.descendants().filter(|node| node.has_tag_name("parameter")).collect();
    let names = || known.iter().filter_map(|parameter| parameter.attribute("name"));
    let mut errors = Vec::new();
    for name in given {
        if !names().chain(IMPLICIT).any(|known| known == *name) && !name.starts_with("CRM_meta_") {
            let near = nearest::of(name, names()).map(|near| format!("; did you mean `{near}`?"));
            errors.push(format!("its agent has no parameter `{name}`{}", near.unwrap_or_default()));
        }
    }
    for parameter in known.iter().filter(|parameter| parameter.attribute("required") == Some("1")) {
        let name = parameter.attribute("name").unwrap_or_default();
        let excused = |child: Node<'_, '_>| {
            child.has_tag_name("deprecated")
                || child.attribute("default").is_some_and(|value| !value.is_empty())
        };
        if !given.contains(&name) && !parameter.children().any(excused) {
            errors.push(format!("its agent requires the parameter `{name}`"));
        }
    }
    errors
}

/// Returns a note for each configured timeout that is shorter than the agent asks for.
fn short_timeouts(resource: &ResourceSettings, metadata: &Document<'_>) -> Vec<String> {
    let advertised = ocf::timeouts(metadata);
    let timeouts = [
        ("start_timeout", resource.start_timeout, advertised.start),
        ("stop_timeout", resource.stop_timeout, advertised.stop),
    ];
    let short =
        timeouts.into_iter().filter(|(_, configured, least)| configured.is_some_and(|time| time < *least));
    short
        .map(|(key, _, least)| {
            format!("`{key}` is shorter than the {} s that its agent asks for", least.as_secs_f32())
        })
        .collect()
}
