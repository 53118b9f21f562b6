//! A `Backend` implemented outside the crate.

use std::sync::Mutex;

use bytes::Bytes;
use lunkeep_target::backend::{Backend, Buffer, Completer, Request, into_disk};
use lunkeep_target::image::{BlockStatus, DiskError, Geometry};

use super::*;

const LUN: u8 = 2;
const CAPACITY_CHANGED: (u8, u8, u8) = (6, 0x2a, 0x09);

#[derive(Debug)]
struct Write {
    offset: u64,
    data: Vec<u8>,
    fua: bool,
    completer: Completer<()>,
}

/// An in-memory backend whose writes stay in flight until the test completes them.
#[derive(Debug)]
struct Deferred {
    data: Mutex<Vec<u8>>,
    writes: Mutex<Vec<Write>>,
}

impl Deferred {
    fn await_writes(&self, count: usize) {
        wait_until("the writes are submitted", || self.writes.lock().unwrap().len() == count);
    }

    fn complete_writes(&self) {
        for Write { offset, data, completer, .. } in self.writes.lock().unwrap().drain(..) {
            self.data.lock().unwrap()[usize::try_from(offset).unwrap()..][..data.len()]
                .copy_from_slice(&data);
            completer.complete(Ok(()));
        }
    }
}

fn unsupported<T>() -> Request<T> {
    Request::ready(Err(DiskError::Write(std::io::ErrorKind::Unsupported.into())))
}

impl Backend for Deferred {
    fn geometry(&self) -> Geometry {
        Geometry {
            size: self.data.lock().unwrap().len() as u64,
            logical_block: 512,
            physical_block: 512,
            allocation_unit: 4096,
            thin: false,
            read_only: false,
        }
    }

    fn engine(&self) -> &'static str {
        "deferred"
    }

    fn read(&self, offset: u64, len: usize) -> Request<Buffer> {
        let mut buffer = Buffer::new(len);
        buffer.copy_from_slice(&self.data.lock().unwrap()[usize::try_from(offset).unwrap()..][..len]);
        Request::ready(Ok(buffer))
    }

    fn write(&self, offset: u64, data: Vec<Bytes>, fua: bool) -> Request<()> {
        let (completer, request) = Request::pending();
        self.writes.lock().unwrap().push(Write { offset, data: data.concat(), fua, completer });
        request
    }

    fn flush(&self) -> Request<()> {
        Request::ready(Ok(()))
    }

    fn unmap(&self, _: u64, _: u64) -> Request<()> {
        unsupported()
    }

    fn write_zeroes(&self, _: u64, _: u64, _: bool) -> Request<()> {
        unsupported()
    }

    fn compare_and_write(&self, _: u64, _: Vec<Bytes>, _: Vec<Bytes>, _: bool) -> Request<Option<u64>> {
        unsupported()
    }

    fn block_status(&self, _: u64, len: u64) -> Request<(BlockStatus, u64)> {
        Request::ready(Ok((BlockStatus::Mapped, len)))
    }

    fn resize(&self, size: u64) -> Request<()> {
        self.data.lock().unwrap().resize(usize::try_from(size).unwrap(), 0);
        Request::ready(Ok(()))
    }
}

fn serve() -> (InProcess, Arc<Deferred>, Peer) {
    let backend = Arc::new(Deferred { data: Mutex::new(vec![0; 1 << 20]), writes: Mutex::default() });
    let disk = into_disk(backend.clone());
    let server = serve_with(|config| config.targets[0].luns.push(lun(LUN.into(), disk)));
    let mut peer = server.login(1);
    assert!(peer.is_ready(LUN));
    (server, backend, peer)
}

#[test]
fn writes_run_concurrently_and_carry_fua() {
    let (server, backend, mut peer) = serve();
    let status = server.handle().io_status(&TARGET.parse().unwrap(), LUN.into());
    assert_eq!(status.unwrap().engine, "deferred");
    begin_write(&mut peer, LUN, 0);
    let mut with_fua = rw10(0x2a, 1, 1);
    with_fua[1] |= 0x08;
    let frame = peer.command_frame(LUN, &with_fua, 0xa1, 512).data(vec![0xdd; BLOCK]);
    peer.send(&frame);
    backend.await_writes(2);
    let submitted: BTreeMap<_, _> =
        backend.writes.lock().unwrap().iter().map(|write| (write.offset, write.fua)).collect();
    assert_eq!(submitted, BTreeMap::from([(0, false), (512, true)]));
    assert_no_response(&mut peer);
    backend.complete_writes();
    for _ in 0..2 {
        assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
    }
    assert_eq!(peer.read_blocks(LUN, 0, 2, 512).data, [[0xee; BLOCK], [0xdd; BLOCK]].concat());
}

#[test]
fn abort_waits_for_submitted_write() {
    let (_bench, backend, mut peer) = serve();
    let task = begin_write(&mut peer, LUN, 0);
    backend.await_writes(1);
    let abort = send_tmf(&mut peer, 1, LUN, task);
    assert_no_response(&mut peer);
    backend.complete_writes();
    assert_eq!(tmf_result(&mut peer, abort), 0, "function complete");
}

#[test]
fn grow_resizes_backend_and_reports_capacity() {
    let (server, backend, mut peer) = serve();
    let (handle, target) = (server.handle(), TARGET.parse().unwrap());
    let grow = |size| server.runtime.block_on(handle.grow(&target, LUN.into(), size));
    for size in [512, (2 << 20) + 1] {
        assert!(grow(size).unwrap_err().to_string().contains("the new size must be"));
    }
    assert_eq!(peer.read_blocks(LUN, 4095, 1, 512).sense_code(), Some((5, 0x21, 0)), "out of range");
    grow(2 << 20).unwrap();
    assert_eq!(backend.geometry().size, 2 << 20);
    assert_eq!(peer.command_in(LUN, &[0; 6], 0).sense_code(), Some(CAPACITY_CHANGED));
    assert_eq!(peer.read_blocks(LUN, 4095, 1, 512).data, [0; BLOCK]);
}
