//! What `node --check` finds out about resources: whether their users and the watchdog device exist, and what their OCF agents say of the parameters.

use std::io::{self, Read as _, Seek as _};
use std::time::{Duration, Instant};

use lunkeep_common::config::nearest;
use roxmltree::{Document, Node, ParsingOptions};
use rustix::fs::{Access, access};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::cluster::keys::NodeId;
use crate::limits::CONFIG_LEN_MAX;
use crate::node::agent::{Agent, OCF_ERR_ARGS, OCF_ERR_CONFIGURED, OCF_ERR_UNIMPLEMENTED, Operation};
use crate::node::guard::Launch;
use crate::node::settings::{ClusterSettings, ResourceSettings, Start};

/// Parameters that the agents' shell library reads, and that no metadata lists.
const IMPLICIT: [&str; 4] = ["trace_ra", "trace_file", "trace_dir", "OCF_CHECK_LEVEL"];

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The resource cannot start.
    pub(super) errors: Vec<String>,
    /// It may start once its storage is there.
    pub(super) notes: Vec<String>,
}

/// Checks the resources that `node` may run. Blocks while agents run.
pub(super) fn check(cluster: &ClusterSettings, node: NodeId) -> Findings {
    let mut all = Findings::default();
    // Opening it would arm it.
    if let Some(device) = &cluster.watchdog
        && let Err(error) = access(device, Access::WRITE_OK)
    {
        all.errors.push(format!("cannot use the watchdog device {}: {error}", device.display()));
    }
    for group in cluster.groups.iter().filter(|group| group.nodes.contains(&node)) {
        for spec in &group.resources {
            let found =
                resource(spec).unwrap_or_else(|error| Findings { errors: vec![error], notes: Vec::new() });
            let named = |text| format!("resource {} of {}: {text}", spec.name, group.name);
            all.errors.extend(found.errors.into_iter().map(named));
            all.notes.extend(found.notes.into_iter().map(named));
        }
    }
    all
}

fn resource(spec: &ResourceSettings) -> Result<Findings, String> {
    let (Start::Command(words) | Start::Process(words)) = &spec.start;
    let program = words.first().cloned().unwrap_or_default();
    let launch = |action: &str| spec.launch(Operation::Check, &[program.clone(), action.to_owned()], &[]);
    let timeout = spec.timeout(Operation::Check);
    launch("").account().map_err(|error| error.to_string())?;
    if spec.agent != Agent::Ocf {
        return Ok(Findings::default());
    }
    // The directory may be on the group's storage, and any user may read the metadata.
    let metadata = run(&Launch { user: None, directory: None, ..launch("meta-data") }, timeout)
        .map_err(|error| format!("cannot run its agent: {error}"))?;
    if metadata.code != 0 {
        return Err(format!("`meta-data` {}", metadata.failure()));
    }
    let given = spec.environment.iter().filter_map(|(name, _)| name.strip_prefix("OCF_RESKEY_"));
    let errors = parameters(&metadata.stdout, &given.collect::<Vec<_>>())?;
    let mut findings = Findings { errors, notes: Vec::new() };
    if findings.errors.is_empty() {
        match run(&launch("validate-all"), timeout) {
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
fn parameters(metadata: &str, given: &[&str]) -> Result<Vec<String>, String> {
    let options = ParsingOptions { allow_dtd: true, ..ParsingOptions::default() };
    let document = Document::parse_with_options(metadata.trim_start(), options)
        .map_err(|error| format!("its agent's metadata is not valid XML: {error}"))?;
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
    Ok(errors)
}

struct Output {
    code: i32,
    stdout: String,
    stderr: String,
}

impl Output {
    fn failure(&self) -> String {
        let meaning =
            Agent::Ocf.meaning(self.code).map(|meaning| format!(" ({meaning})")).unwrap_or_default();
        let stated = self.stderr.lines().rev().find_map(|line| line.strip_prefix("ocf-exit-reason:"));
        let reason = stated.or(self.stderr.lines().last()).map(|reason| format!(": {reason}"));
        format!("exited with code {}{meaning}{}", self.code, reason.unwrap_or_default())
    }
}

fn run(launch: &Launch, timeout: Duration) -> io::Result<Output> {
    // Files, because a process that the agent leaves behind would keep a pipe open.
    let files = [tempfile::tempfile()?, tempfile::tempfile()?];
    let (stdout, stderr) = (files[0].try_clone()?, files[1].try_clone()?);
    let mut child = launch.spawn(|command| {
        command.stdout(stdout).stderr(stderr);
    })?;
    let deadline = Instant::now() + timeout;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() >= deadline {
            kill_process_group(Pid::from_child(&child), Signal::KILL)?;
            return Err(io::Error::other(format!("it took longer than {} s", timeout.as_secs())));
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let code = status.code().ok_or_else(|| io::Error::other(format!("it ended with {status}")))?;
    let [stdout, stderr] = files.map(|mut file| -> io::Result<String> {
        let mut bytes = Vec::new();
        file.rewind()?;
        file.take(CONFIG_LEN_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    });
    Ok(Output { code, stdout: stdout?, stderr: stderr? })
}
