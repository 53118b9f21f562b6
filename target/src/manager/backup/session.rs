//! Serves the [commands](wire) of one `backup create`. The capture ends with the connection.
//!
//! Commands are answered into a queue, and written from there. A capture that fails therefore releases
//! everything at once, even if the client has stopped reading.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufWriter};
use tokio::sync::mpsc;

use super::{Running, RunningLun};
use crate::backend::Buffer;
use crate::backend::block_set::BlockSet;
use crate::lun::capture::{FrozenDisk, Piece};
use crate::manager::locks;
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::tasks;
use crate::volume::backup::model::{CaptureRequest, Scope, Source};
use crate::volume::backup::wire::{Command, Header, Kind};
use crate::volume::change::names::check_unmodified;

const COMMAND_LEN_MAX: usize = 1024;
/// Frames that wait to be written.
const QUEUE_LEN: usize = 4;
/// Collects short frames for one write.
const BUFFER_LEN: usize = 64 << 10;

type Frame = (Header, Buffer);
type Input<'a> = &'a mut (dyn AsyncRead + Unpin + Send);

fn frame(kind: Kind, payload: Vec<u8>) -> Frame {
    (Header::of(kind, &payload), payload.into())
}

pub(crate) async fn serve(
    manager: Arc<Manager>,
    request: CaptureRequest,
    input: Input<'_>,
    output: &mut (dyn AsyncWrite + Unpin + Send),
) {
    let (frames, queue) = mpsc::channel(QUEUE_LEN);
    let answer = async move {
        if let Err(error) = answer(&manager, request, input, &frames).await {
            let reason = error.to_string();
            tracing::warn!(%reason, "a backup has failed");
            drop(frames.send(frame(Kind::Failed, reason.into())).await);
        }
    };
    // A failed write closes the queue, which ends the answers.
    drop(tokio::join!(answer, write(queue, BufWriter::with_capacity(BUFFER_LEN, output))));
}

async fn write(mut queue: mpsc::Receiver<Frame>, mut output: impl AsyncWrite + Unpin) -> io::Result<()> {
    while let Some((header, payload)) = queue.recv().await {
        let header = header.encode();
        let mut parts = &mut [IoSlice::new(&header), IoSlice::new(&payload)][..];
        while !parts.is_empty() {
            match output.write_vectored(parts).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => IoSlice::advance_slices(&mut parts, written),
            }
        }
        if queue.is_empty() {
            output.flush().await?;
        }
    }
    Ok(())
}

/// `None` when the client has closed the connection.
async fn receive(input: Input<'_>) -> Result<Option<Command>, ApiError> {
    let mut header = [0; Header::LEN];
    if input.read_exact(&mut header).await.is_err() {
        return Ok(None);
    }
    let header = Header::decode(&header).filter(|header| header.kind == Kind::Command);
    let len =
        header.and_then(|header| usize::try_from(header.len).ok()).filter(|len| *len <= COMMAND_LEN_MAX);
    let mut text = vec![0; len.ok_or_else(unexpected)?];
    input.read_exact(&mut text).await.map_err(|_| unexpected())?;
    serde_json::from_slice(&text).map_err(|_| unexpected())
}

fn unexpected() -> ApiError {
    ApiError::malformed("unexpected command; use the `backup` command of the server's release")
}

async fn send(frames: &mpsc::Sender<Frame>, frame: Frame) -> Result<(), ApiError> {
    frames.send(frame).await.map_err(|_| ApiError::failed("its client has closed the connection"))
}

async fn answer(
    manager: &Manager,
    request: CaptureRequest,
    input: Input<'_>,
    frames: &mpsc::Sender<Frame>,
) -> Result<(), ApiError> {
    let Some(Command::Begin) = receive(input).await? else { return Err(unexpected()) };
    let (captured, mut running) = locks::make(Box::pin(manager.capture(request))).await?;
    let failed = running.capture.failed();
    let commands = async {
        send(frames, frame(Kind::Done, serde_json::to_vec(&captured).map_err(ApiError::failed)?)).await?;
        while let Some(command) = receive(input).await? {
            match command {
                Command::Begin => return Err(unexpected()),
                Command::Select(index, scope) => running.select(manager, index, scope).await?,
                Command::Read(source) => {
                    if let Err(error) = running.read(manager, source, frames).await {
                        running.capture.check().map_err(ApiError::storage)?;
                        send(frames, frame(Kind::Unreadable, error.to_string().into())).await?;
                        continue;
                    }
                }
            }
            send(frames, frame(Kind::Done, Vec::new())).await?;
        }
        Ok(())
    };
    tokio::select! {
        biased;
        error = failed => Err(ApiError::storage(error)),
        result = commands => result,
    }
}

impl Running {
    /// Where the scope is not known, the whole LUN stays selected.
    async fn select(&self, manager: &Manager, index: usize, scope: Scope) -> Result<(), ApiError> {
        let Some(own @ RunningLun { disk: Some(disk), .. }) = self.luns.get(index) else {
            return Err(unexpected());
        };
        let wanted = match scope {
            Scope::All => None,
            Scope::Since(token) => disk.changes(&token),
            Scope::Own => self.own_blocks(manager, index, own, disk.size()).await,
        };
        wanted.into_iter().for_each(|wanted| disk.narrow(wanted));
        Ok(())
    }

    /// Where a clone differs from its golden image now. The blocks that were written since the instant have been
    /// preserved, and are sent in any case.
    async fn own_blocks(
        &self,
        manager: &Manager,
        index: usize,
        own: &RunningLun,
        size: u64,
    ) -> Option<BlockSet> {
        let (golden, lun) = (self.goldens.of(index)?, own.lun.upgrade()?);
        let _under_way = manager.locks.begin(vec![locks::Scope::Unit(lun.naa, own.address.clone())]).ok()?;
        let (goldens, parents) = (self.goldens.clone(), manager.parents.clone());
        let find = move || {
            let mut blocks = BlockSet::new(size);
            goldens.own_ranges(golden, &lun, &parents, &mut |range| blocks.insert(&range)).then_some(blocks)
        };
        tasks::spawn_blocking(find).await.ok()?
    }

    async fn read(
        &mut self,
        manager: &Manager,
        source: Source,
        frames: &mpsc::Sender<Frame>,
    ) -> Result<(), ApiError> {
        // Afterwards, look for writes of other programs, which the monitor finds only after a delay.
        let checked = match source {
            Source::Lun(index) => {
                let own = self.luns.get_mut(index).ok_or_else(unexpected)?;
                stream(own.disk.take().ok_or_else(unexpected)?, frames).await?;
                let (lun, parents) = (own.lun.upgrade(), manager.parents.clone());
                tasks::spawn_blocking(move || lun.map_or(Ok(()), |lun| check_unmodified(&lun, &parents)))
            }
            Source::Golden(index) => {
                let goldens = self.goldens.clone();
                let (golden, disk) =
                    goldens.described.get(index).zip(goldens.disks.get(index)).ok_or_else(unexpected)?;
                stream(self.capture.unchanging(golden.path.display().to_string(), disk), frames).await?;
                tasks::spawn_blocking(move || goldens.check(index))
            }
        };
        checked.await?.map_err(ApiError::storage)
    }
}

async fn stream(disk: FrozenDisk, frames: &mpsc::Sender<Frame>) -> Result<(), ApiError> {
    let mut reader = disk.into_reader();
    while let Some(Piece { range: Range { start, end }, data }) =
        reader.next().await.map_err(ApiError::storage)?
    {
        let kind = if data.is_some() { Kind::Data } else { Kind::Zeros };
        let header = Header { kind, offset: start, len: end - start };
        send(frames, (header, data.unwrap_or_else(|| Vec::new().into()))).await?;
    }
    Ok(())
}
