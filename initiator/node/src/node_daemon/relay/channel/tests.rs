//! Tests of the encrypted channel.

use std::sync::{Arc, Mutex};

use data_encoding::HEXLOWER;
use tokio::net::TcpListener;

use super::*;

const GREETING_LEN: usize = 24;
const TEXT: &[u8] = b"the content of a block";

fn secret() -> Secret {
    Secret::new("blue", b"0123456789abcdef")
}

async fn connected() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    (stream, listener.accept().await.unwrap().0)
}

/// A connection that inverts the byte at the given offset of each direction, and records what it carries.
async fn tapped(flips: [Option<usize>; 2]) -> (TcpStream, TcpStream, Arc<Mutex<Vec<u8>>>) {
    let ((owner, left), (right, helper)) = (connected().await, connected().await);
    let ((from_left, to_left), (from_right, to_right)) = (left.into_split(), right.into_split());
    let wire = Arc::<Mutex<Vec<u8>>>::default();
    for ((mut from, mut to), flip) in [(from_left, to_right), (from_right, to_left)].into_iter().zip(flips) {
        let wire = Arc::clone(&wire);
        tokio::spawn(async move {
            let (mut buffer, mut offset) = (vec![0; 1 << 16], 0);
            while let Ok(len @ 1..) = from.read(&mut buffer).await {
                if let Some(at) = flip.filter(|at| (offset..offset + len).contains(at)) {
                    buffer[at - offset] ^= 0xff;
                }
                offset += len;
                wire.lock().unwrap().extend(&buffer[..len]);
                if to.write_all(&buffer[..len]).await.is_err() {
                    break;
                }
            }
        });
    }
    (owner, helper, wire)
}

/// The handshake of releases 0.1.0 and 0.1.1.
async fn secure_as_released(mut stream: TcpStream, side: Side) -> io::Result<DuplexStream> {
    let ours = [7; 16];
    let theirs = greet(&mut stream, &ours).await?;
    let (owner, helper) = if side == Side::Owner { (ours, theirs) } else { (theirs, ours) };
    Ok(spawn(stream, Cipher::Legacy(Box::new(legacy::Keys::new(&secret(), side, &owner, &helper)))))
}

/// Sends `data` and returns what the other side sent.
async fn exchange(stream: impl Future<Output = io::Result<DuplexStream>>, data: &[u8]) -> Vec<u8> {
    let Ok(stream) = stream.await else { return Vec::new() };
    let ((mut from, mut to), mut received) = (split(stream), Vec::new());
    let sending = async { to.write_all(data).await.and(to.shutdown().await) };
    drop(tokio::join!(sending, from.read_to_end(&mut received)));
    received
}

fn contains_text(wire: &Mutex<Vec<u8>>) -> bool {
    wire.lock().unwrap().windows(TEXT.len()).any(|window| window == TEXT)
}

#[tokio::test]
async fn traffic_is_encrypted_unless_a_peer_runs_an_old_release() {
    let (secret, data) = (secret(), TEXT.repeat(2 * RELAY_FRAME_LEN / TEXT.len()));
    for old in [None, Some(Side::Owner), Some(Side::Helper)] {
        let (owner, helper, wire) = tapped([None, None]).await;
        let start = async |stream, side| match old == Some(side) {
            true => secure_as_released(stream, side).await,
            false => secure(stream, &secret, side).await,
        };
        let received = tokio::join!(
            exchange(start(owner, Side::Owner), &data),
            exchange(start(helper, Side::Helper), &data)
        );
        if old == Some(Side::Helper) {
            assert_eq!(received, (Vec::new(), Vec::new()));
            continue;
        }
        assert!(received.0 == data && received.1 == data, "{old:?}");
        assert_eq!(contains_text(&wire), old.is_some(), "{old:?}");
    }
}

/// Returns the data that the owner and the helper receive through a connection that corrupts the bytes at
/// `flips`.
async fn tampered(flips: [Option<usize>; 2]) -> (Vec<u8>, Vec<u8>) {
    let ((owner, helper, _), secret) = (tapped(flips).await, secret());
    tokio::join!(
        exchange(secure(owner, &secret, Side::Owner), TEXT),
        exchange(secure(helper, &secret, Side::Helper), TEXT)
    )
}

#[tokio::test]
async fn tampered_greeting_cannot_disable_encryption() {
    let mark = Some(MAGIC.len());
    for flips in [[mark, mark], [mark, None], [None, mark]] {
        assert_eq!(tampered(flips).await, (Vec::new(), Vec::new()), "{flips:?}");
    }
}

#[tokio::test]
async fn tampered_stream_delivers_no_data() {
    let handshake = GREETING_LEN + 4 + NOISE_HANDSHAKE_LEN;
    assert_eq!(tampered([None, None]).await.1, TEXT);
    for at in [0, GREETING_LEN - 1, GREETING_LEN, GREETING_LEN + 4, handshake - 1, handshake, handshake + 4] {
        assert_eq!(tampered([Some(at), None]).await.1, b"", "byte {at}");
    }
}

#[tokio::test]
async fn wrong_secret_fails_the_handshake() {
    let ((owner, helper), ours, theirs) = (connected().await, secret(), Secret::new("blue", b"guessed"));
    let sides = tokio::join!(secure(owner, &ours, Side::Owner), secure(helper, &theirs, Side::Helper));
    for side in <[_; 2]>::from(sides) {
        assert!(side.unwrap_err().to_string().contains("secret_file"));
    }
}

/// The expected values were computed with Python's `hmac` module.
#[test]
fn derived_keys_and_legacy_frames_match_test_vectors() {
    assert_eq!(
        HEXLOWER.encode(&*secret().export_key(NOISE_KEY_LABEL)),
        "d2d6f474bae811ce79a1c41f141e3cbc97b8c06d280bc08c7e025dc0bad4005b"
    );
    let keys = |side| legacy::Keys::new(&secret(), side, &[1; 16], &[2; 16]);
    let mut frame = [0; 5 + legacy::OVERHEAD];
    keys(Side::Owner).sign(3, b"hello", &mut frame).unwrap();
    assert_eq!(HEXLOWER.encode(&frame), "000000000000000368656c6c6f3f8a79ea2c09021c3d75d61a6d4776f5");
    assert_eq!(keys(Side::Helper).verify(3, &frame), Some(&b"hello"[..]));
    assert_eq!(keys(Side::Helper).verify(4, &frame), None, "replayed");
    assert_eq!(keys(Side::Owner).verify(3, &frame), None, "reflected");
}
