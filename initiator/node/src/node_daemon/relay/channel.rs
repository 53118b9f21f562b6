//! An authenticated, encrypted byte stream between two nodes that share the cluster secret.
//!
//! Both sides first send a greeting: [`MAGIC`], [`NOISE_MARK`] and 8 random bytes. A Noise handshake follows,
//! whose prologue binds both greetings. Each direction numbers its frames from zero.
//!
//! Each handshake message and frame is preceded by its length, in 4 bytes.

use std::io;

use snow::{Builder, StatelessTransportState};
use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex,
    split,
};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::cluster::membership::Secret;
use crate::limits::{HELP_SILENCE, NBD_REPLY_LIMIT, RELAY_FRAME_LEN};
use crate::tasks;

const MAGIC: &[u8; 8] = b"LKHELP\0\x01";
const NOISE_MARK: &[u8; 8] = b"LKNOISE1";
const NOISE_PROTOCOL: &str = "Noise_NNpsk0_25519_ChaChaPoly_SHA256";
const NOISE_KEY_LABEL: &str = "relay pre-shared key";
/// Noise specification, revision 34, §3.
const NOISE_MESSAGE_LEN_MAX: usize = 65535;
const NOISE_TAG_LEN: usize = 16;
/// The length of a handshake message: an ephemeral key and the authentication tag of an empty payload.
const NOISE_HANDSHAKE_LEN: usize = 32 + NOISE_TAG_LEN;

/// The part of a greeting after [`MAGIC`].
type Nonce = [u8; 16];

/// This end's role. The owner connects to the helper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Owner,
    Helper,
}

/// Runs the handshake and returns the plaintext stream. The stream ends at the first frame that fails
/// authentication.
///
/// # Errors
/// Fails if the connection does, or if the peer has another protocol or secret. The caller limits the time.
pub(super) async fn secure(mut stream: TcpStream, secret: &Secret, side: Side) -> io::Result<DuplexStream> {
    stream.set_nodelay(true)?;
    // Close the connection if the peer disappears.
    socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(HELP_SILENCE))?;
    let mut ours = Nonce::default();
    let (mark, random) = ours.split_at_mut(NOISE_MARK.len());
    mark.copy_from_slice(NOISE_MARK);
    getrandom::fill(random).map_err(io::Error::other)?;
    let theirs = greet(&mut stream, &ours).await?;
    let prologue = match side {
        Side::Owner => [ours, theirs],
        Side::Helper => [theirs, ours],
    };
    let cipher = handshake(&mut stream, secret, side, prologue.as_flattened()).await?;
    Ok(spawn(stream, cipher))
}

async fn greet(stream: &mut TcpStream, ours: &Nonce) -> io::Result<Nonce> {
    stream.write_all(&[MAGIC.as_slice(), ours].concat()).await?;
    let mut magic = [0; MAGIC.len()];
    let mut theirs = Nonce::default();
    stream.read_exact(&mut magic).await?;
    stream.read_exact(&mut theirs).await?;
    if magic != *MAGIC || !theirs.starts_with(NOISE_MARK) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "incompatible relay protocol"));
    }
    Ok(theirs)
}

async fn handshake(
    stream: &mut TcpStream,
    secret: &Secret,
    side: Side,
    prologue: &[u8],
) -> io::Result<StatelessTransportState> {
    let failed = |error: &dyn std::fmt::Display| {
        let text = format!("relay handshake failed ({error}); compare `secret_file` on both nodes");
        io::Error::new(io::ErrorKind::InvalidData, text)
    };
    let key = secret.export_key(NOISE_KEY_LABEL);
    let start = || {
        let builder = Builder::new(NOISE_PROTOCOL.parse()?).psk(0, &key)?.prologue(prologue)?;
        match side {
            Side::Owner => builder.build_initiator(),
            Side::Helper => builder.build_responder(),
        }
    };
    let mut noise = start().map_err(|error| failed(&error))?;
    let mut buffer = [0; 4 + NOISE_HANDSHAKE_LEN];
    while !noise.is_handshake_finished() {
        if noise.is_my_turn() {
            let len = noise.write_message(&[], &mut buffer[4..]).map_err(|error| failed(&error))?;
            write_frame(stream, &mut buffer, len).await?;
        } else {
            let message = read_frame(stream, &mut buffer).await.map_err(|error| failed(&error))?;
            noise.read_message(message, &mut []).map_err(|error| failed(&error))?;
        }
    }
    noise.into_stateless_transport_mode().map_err(|error| failed(&error))
}

/// Sends the `len` bytes that follow the 4 reserved bytes at the start of `buffer`.
async fn write_frame(to: &mut (impl AsyncWrite + Unpin), buffer: &mut [u8], len: usize) -> io::Result<()> {
    let frame = buffer.get_mut(..4 + len).ok_or(io::ErrorKind::InvalidInput)?;
    frame[..4].copy_from_slice(&u32::try_from(len).map_err(io::Error::other)?.to_be_bytes());
    to.write_all(frame).await
}

async fn read_frame<'a>(from: &mut (impl AsyncRead + Unpin), buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
    let len = from.read_u32().await? as usize;
    let frame = buffer.get_mut(..len).ok_or(io::ErrorKind::InvalidData)?;
    from.read_exact(frame).await?;
    Ok(frame)
}

/// Starts the task that copies between `stream` and the returned plaintext stream.
fn spawn(stream: TcpStream, cipher: StatelessTransportState) -> DuplexStream {
    let (near, far) = duplex(RELAY_FRAME_LEN);
    let (from_user, to_user) = split(far);
    let (from_network, to_network) = stream.into_split();
    tasks::spawn(async move {
        let (sending, receiving) =
            (send(from_user, to_network, &cipher), receive(from_network, to_user, &cipher));
        tokio::pin!(sending, receiving);
        // When one direction closes, give the opposite direction a limited time to deliver outstanding
        // replies.
        tokio::select! {
            _ = &mut sending => drop(timeout(NBD_REPLY_LIMIT, receiving).await),
            _ = &mut receiving => drop(timeout(NBD_REPLY_LIMIT, sending).await),
        }
    });
    near
}

async fn send(
    mut user: ReadHalf<DuplexStream>,
    mut network: impl AsyncWrite + Unpin,
    cipher: &StatelessTransportState,
) -> io::Result<()> {
    let mut data = vec![0; NOISE_MESSAGE_LEN_MAX - NOISE_TAG_LEN];
    let mut frame = vec![0; 4 + NOISE_MESSAGE_LEN_MAX];
    for number in 0_u64.. {
        let read = user.read(&mut data).await?;
        if read == 0 {
            break;
        }
        let len = cipher.write_message(number, &data[..read], &mut frame[4..]).map_err(io::Error::other)?;
        write_frame(&mut network, &mut frame, len).await?;
    }
    network.shutdown().await
}

async fn receive(
    mut network: impl AsyncRead + Unpin,
    mut user: WriteHalf<DuplexStream>,
    cipher: &StatelessTransportState,
) -> io::Result<()> {
    let mut data = vec![0; NOISE_MESSAGE_LEN_MAX - NOISE_TAG_LEN];
    let mut frame = vec![0; NOISE_MESSAGE_LEN_MAX];
    for number in 0_u64.. {
        let Ok(frame) = read_frame(&mut network, &mut frame).await else { break };
        let Ok(len) = cipher.read_message(number, frame, &mut data) else {
            tracing::warn!("a relay message failed authentication with the cluster secret");
            break;
        };
        user.write_all(&data[..len]).await?;
    }
    user.shutdown().await
}

#[cfg(test)]
mod tests;
