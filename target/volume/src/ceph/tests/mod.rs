//! Tests of this module. Most need a cluster: `tests/run --system` runs them, with `LUNKEEP_CEPH` set.

mod client;
mod image;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::{Client, ClientConfig, ImageName};

const MIB: u64 = 1 << 20;

/// A private RADOS namespace for one test, in the pool `rbd`.
struct Lab {
    dir: PathBuf,
    namespace: String,
    /// The directory of a cluster that this test started.
    own: Option<tempfile::TempDir>,
}

/// The directory of the shared cluster.
fn cluster() -> PathBuf {
    std::env::var_os("LUNKEEP_CEPH")
        .expect("LUNKEEP_CEPH is not set; tests/run --system starts a cluster")
        .into()
}

fn succeed(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Fails the test unless `condition` holds within a minute.
#[track_caller]
fn eventually(mut condition: impl FnMut() -> bool) {
    let start = std::time::Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(60));
        std::thread::sleep(Duration::from_millis(20));
    }
}

impl Lab {
    fn shared() -> Self {
        Self { dir: cluster(), namespace: String::new(), own: None }.with_namespace()
    }

    /// Starts a private cluster, for a test that stops or fills it.
    fn own() -> Self {
        let own = tempfile::tempdir().unwrap();
        let lab = Self { dir: own.path().join("ceph"), namespace: String::new(), own: Some(own) };
        lab.script(&["up"]);
        lab.with_namespace()
    }

    fn with_namespace(mut self) -> Self {
        self.namespace = std::fs::read_to_string("/proc/sys/kernel/random/uuid").unwrap()[..8].into();
        self.tool("rbd", &format!("namespace create rbd/{}", self.namespace));
        self
    }

    fn script(&self, arguments: &[&str]) {
        let script = std::fs::canonicalize(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/ceph")).unwrap();
        succeed(Command::new(script).args(arguments).arg("--dir").arg(&self.dir));
    }

    /// Runs one of Ceph's programs. `~` in `line` stands for the pool and namespace.
    fn tool(&self, program: &str, line: &str) -> Vec<u8> {
        let mut command = Command::new("bash");
        command.args(["-ec", r#". "$0/env"; exec "$@""#]).arg(&self.dir).arg(program).env_remove("CEPH_ARGS");
        succeed(command.args(line.replace('~', &format!("rbd/{}", self.namespace)).split(' ')))
    }

    fn json(&self, program: &str, line: &str) -> serde_json::Value {
        serde_json::from_slice(&self.tool(program, &format!("{line} --format json"))).unwrap()
    }

    fn config(&self) -> ClientConfig {
        ClientConfig { conf: Some(self.dir.join("ceph.conf")), id: Some("lunkeep".into()), keyring: None }
    }

    fn name(&self) -> ImageName {
        format!("rbd:rbd/{}/disk", self.namespace).parse().unwrap()
    }

    fn client(&self) -> Client {
        Client::connect(&self.config(), &self.name()).unwrap()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.own.is_some() {
            self.script(&["down"]);
        }
    }
}
