//! The socket and the server.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};

use super::*;
use crate::limits::NBD_CLIENTS_MAX;
use crate::nbd::{Server, Socket, SocketError};

#[test]
fn socket_has_mode_0600_and_is_removed_on_drop() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("nbd.sock");
    let socket = Socket::bind(&path).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "bind left temporary files behind");
    drop(socket);
    assert!(!path.exists());
}

#[test]
fn only_stale_socket_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("nbd.sock");
    drop(UnixListener::bind(&path).unwrap());
    let socket = Socket::bind(&path).unwrap();
    assert!(matches!(Socket::bind(&path), Err(SocketError::InUse(_))));
    UnixStream::connect(&path).unwrap();
    drop(socket);
    fs::write(&path, "a file").unwrap();
    assert!(matches!(Socket::bind(&path), Err(SocketError::NotASocket(_))));
    assert_eq!(fs::read(&path).unwrap(), b"a file");
    let nowhere = Socket::bind(&folder.path().join("no/such/folder")).unwrap_err();
    assert!(nowhere.to_string().contains("no/such/folder"), "{nowhere}");
}

#[test]
fn drop_does_not_remove_another_servers_socket() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("nbd.sock");
    let ends = Socket::bind(&path).unwrap();
    fs::remove_file(&path).unwrap();
    let stays = Socket::bind(&path).unwrap();
    drop(ends);
    UnixStream::connect(&path).unwrap();
    drop(stays);
    assert!(!path.exists());
}

#[test]
fn overlong_path_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let room = 107 - folder.path().as_os_str().len() - 1;
    let longest = folder.path().join("s".repeat(room));
    let socket = Socket::bind(&longest).unwrap();
    UnixStream::connect(&longest).unwrap();
    drop(socket);
    let deep = folder.path().join("d".repeat(room - 2));
    std::fs::create_dir(&deep).unwrap();
    Socket::bind(&deep.join("s")).expect("cannot bind in a directory with the longest allowed path");
    let error = Socket::bind(&folder.path().join("s".repeat(room + 1))).unwrap_err();
    assert!(matches!(error, SocketError::Long(_)), "{error}");
}

#[tokio::test]
async fn server_rejects_excess_clients_and_disconnects_all_at_shutdown() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("nbd.sock");
    let device = MemoryDevice::new(512, 64);
    let server = Server::new(Socket::bind(&path).unwrap(), export(&device)).unwrap();
    let end = server.end();
    let running = tokio::spawn(server.run());
    let mut clients = Vec::new();
    for _ in 0..NBD_CLIENTS_MAX {
        let mut client = tokio::net::UnixStream::connect(&path).await.unwrap();
        client.read_exact(&mut [0; 18]).await.unwrap();
        clients.push(client);
    }
    let mut late = tokio::net::UnixStream::connect(&path).await.unwrap();
    assert_eq!(late.read(&mut [0; 18]).await.unwrap(), 0, "turned away");
    end.cancel();
    running.await.unwrap().unwrap();
    assert!(!path.exists());
    for mut client in clients {
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0);
    }
}
