//! Tests of conditions under which the daemon must refuse to start.

use super::*;
use crate::cluster::membership::driver::StateFile;
use crate::node_daemon::settings;

#[tokio::test]
async fn second_daemon_is_refused_even_if_control_socket_is_missing() {
    let folder = tempfile::tempdir().unwrap();
    let state = folder.path();
    let text = "cluster = \"lab\"\nnode = [{ name = \"a\", addresses = [\"127.0.0.1:1\"] }]\n";
    let cluster = settings::parse(state.join("lab.toml"), text).unwrap_or_else(|error| panic!("{error}"));
    let node = cluster.node("a").unwrap();
    let _first = StateFile::open(&membership_memory(state), node).unwrap();
    let socket = state.join("nbd/0-0.sock");
    std::fs::create_dir(state.join("nbd")).unwrap();
    std::fs::write(&socket, "").unwrap();
    let (_end, ends) = mpsc::channel(1);
    let error =
        serve(cluster, node, state.to_owned(), ends, mpsc::channel(1).1).await.unwrap_err().to_string();
    assert!(error.contains("another process is running as this node"), "{error}");
    assert!(socket.exists());
}
