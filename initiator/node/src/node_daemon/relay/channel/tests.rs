//! Tests of the encrypted channel.

use std::sync::Arc;

use data_encoding::HEXLOWER;
use parking_lot::Mutex;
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
                wire.lock().extend(&buffer[..len]);
                if to.write_all(&buffer[..len]).await.is_err() {
                    break;
                }
            }
        });
    }
    (owner, helper, wire)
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
    wire.lock().windows(TEXT.len()).any(|window| window == TEXT)
}

#[tokio::test]
async fn traffic_is_encrypted() {
    let secret = secret();
    let data = TEXT.repeat(2 * RELAY_FRAME_LEN / TEXT.len());
    let (owner, helper, wire) = tapped([None, None]).await;
    let received = tokio::join!(
        exchange(secure(owner, &secret, Side::Owner), &data),
        exchange(secure(helper, &secret, Side::Helper), &data)
    );
    assert!(received.0 == data && received.1 == data);
    assert!(!contains_text(&wire));
}

#[tokio::test]
async fn peer_without_encryption_is_refused() {
    for side in [Side::Owner, Side::Helper] {
        let (ours, mut theirs) = connected().await;
        theirs.write_all(&[MAGIC.as_slice(), &[7; 16]].concat()).await.unwrap();
        let error = secure(ours, &secret(), side).await.unwrap_err();
        assert_eq!(error.to_string(), "incompatible relay protocol");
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

/// The expected value was computed with Python's `hmac` module.
#[test]
fn derived_key_matches_test_vector() {
    assert_eq!(
        HEXLOWER.encode(&*secret().export_key(NOISE_KEY_LABEL)),
        "d2d6f474bae811ce79a1c41f141e3cbc97b8c06d280bc08c7e025dc0bad4005b"
    );
}
