//! A real Ceph cluster, run by the script `tests/ceph`.
//!
//! Most tests take a [`Pool::shared`]. A test that stops daemons or fills the cluster starts a [`Cluster`] of
//! its own, and one that cuts a gateway off starts it inside a [`Network`](super::network::Network).

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::foreign;
use super::process::{self, Outcome};

/// The Ceph user with only the capabilities that a gateway needs.
pub const USER: &str = "lunkeep";

const LIMIT: Duration = Duration::from_secs(300);

/// A running cluster. If the test started it, it stops when the last clone is dropped or the test is killed.
#[derive(Clone)]
pub struct Cluster {
    dir: PathBuf,
    cleanup: Option<Arc<Cleanup>>,
}

/// A shell that runs `tests/ceph down` when its stdin is closed.
struct Cleanup(Child);

impl Drop for Cleanup {
    fn drop(&mut self) {
        // `wait` first closes the shell's stdin, which starts the cleanup.
        drop(self.0.wait());
    }
}

fn script() -> PathBuf {
    foreign::root().join("tests/ceph")
}

impl Cluster {
    /// The cluster in `LUNKEEP_CEPH`, which `tests/run` sets, or else a new one. `None` if the test was
    /// reported as skipped.
    pub fn shared() -> Option<Self> {
        match std::env::var_os("LUNKEEP_CEPH") {
            Some(dir) => {
                foreign::available(&["ceph", "rbd"]).then(|| Self { dir: dir.into(), cleanup: None })
            }
            None => Self::start(&[]),
        }
    }

    /// Starts a cluster with these options of `tests/ceph up`. `None` if the test was reported as skipped.
    pub fn start(options: &[&str]) -> Option<Self> {
        if !foreign::available(&["ceph-mon", "ceph-osd", "ceph", "rbd"]) {
            return None;
        }
        let dir = tempfile::Builder::new().prefix("lunkeep-ceph-").tempdir().expect("a folder").keep();
        let mut cleanup = Command::new("sh");
        cleanup.args(["-c", r#"read -r _; exec "$0" down --dir "$1""#]).arg(script()).arg(&dir);
        cleanup.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        let cluster = Self { dir, cleanup: Some(Arc::new(Cleanup(cleanup.spawn().expect("sh")))) };
        cluster.script(&[&["up"], options].concat()).expect_success();
        Some(cluster)
    }

    fn script(&self, arguments: &[&str]) -> Outcome {
        process::run(Command::new(script()).args(arguments).arg("--dir").arg(&self.dir), LIMIT)
    }

    /// Runs `start`, `stop` or `kill` on `mon` or `osd.N`. `start` does not wait for the daemon.
    #[track_caller]
    pub fn daemon(&self, action: &str, daemon: &str) {
        assert!(self.cleanup.is_some(), "other tests use this cluster; take one from Cluster::start");
        self.script(&[action, daemon]).expect_success();
    }

    /// Holds `ceph.conf`, `keyring` and the daemons' logs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The path of `ceph.conf`, which names the keyring.
    pub fn conf(&self) -> String {
        self.dir.join("ceph.conf").to_str().expect("a UTF-8 path").into()
    }

    /// The flags that make `lunkeep-target` use this cluster as [`USER`].
    pub fn flags(&self) -> [String; 4] {
        ["--ceph-conf".into(), self.conf(), "--ceph-id".into(), USER.into()]
    }

    /// Runs `ceph`, `rbd` or `rados` as the administrator.
    pub fn run(&self, tool: &str, arguments: &[&str]) -> Outcome {
        let mut command = foreign::command(tool);
        command.env("CEPH_CONF", self.conf()).env_remove("CEPH_ARGS").env_remove("CEPH_KEYRING");
        process::run(command.args(arguments), LIMIT)
    }

    /// Runs `ceph`, which must succeed, and returns its output.
    #[track_caller]
    pub fn ceph(&self, arguments: &[&str]) -> String {
        self.run("ceph", arguments).expect_success()
    }

    /// Runs `rbd`, which must succeed, and returns its output.
    #[track_caller]
    pub fn rbd(&self, arguments: &[&str]) -> String {
        self.run("rbd", arguments).expect_success()
    }

    /// Runs `rbd --format json` and parses its output.
    #[track_caller]
    pub fn rbd_json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.rbd(&[arguments, &["--format", "json"]].concat())).expect("JSON")
    }

    /// Creates an empty pool with a unique name.
    pub fn pool(&self) -> Pool {
        let random = std::fs::read_to_string("/proc/sys/kernel/random/uuid").expect("a UUID");
        let name = format!("test-{}", &random[..8]);
        self.script(&["add", "--pool", &name]).expect_success();
        Pool { cluster: self.clone(), name }
    }
}

/// A pool of one test, deleted on drop. It dereferences to its cluster.
pub struct Pool {
    cluster: Cluster,
    name: String,
}

impl Pool {
    /// A new pool in [`Cluster::shared`].
    pub fn shared() -> Option<Self> {
        Cluster::shared().map(|cluster| cluster.pool())
    }

    /// The pool's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// `POOL/IMAGE`, for the `rbd` tool.
    pub fn spec(&self, image: &str) -> String {
        format!("{}/{image}", self.name)
    }

    /// `rbd:POOL/IMAGE`, for `lunkeep-target`.
    pub fn image(&self, image: &str) -> String {
        format!("rbd:{}", self.spec(image))
    }

    /// The content of an image, as `rbd export` reads it.
    #[track_caller]
    pub fn export(&self, image: &str) -> Vec<u8> {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("export");
        self.rbd(&["export", "--no-progress", &self.spec(image), file.to_str().expect("a UTF-8 path")]);
        std::fs::read(file).expect("the export")
    }
}

impl std::ops::Deref for Pool {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        // Delete the pool only in the shared cluster. A cluster that the test started is removed anyway, and
        // its monitor may be down.
        if self.cluster.cleanup.is_none() {
            let removed = self.script(&["remove", "--pool", &self.name]);
            if !std::thread::panicking() {
                removed.expect_success();
            }
        }
    }
}
