//! A LUN's saved parameters and claim metadata in RADOS.

use std::io::{self, IoSlice};
use std::sync::Arc;

use lunkeep_common::claim_format::Layout;

use super::error::{GatewayError, Result};
use super::gate::not_owner;
use super::link::Link;
use super::recovery::claims_object;
use super::reservations::store_error;
use super::shared::Shared;
use super::state::State;
use crate::backend::Backend as _;
use crate::device::SavedParameters;
use crate::image::{BlockStatus, Disk, DiskError, Geometry};
use crate::store::{ClaimStore, ParameterStore, StoreError};

#[derive(Debug)]
pub(super) struct Metadata(pub(super) Arc<Shared>);

impl Metadata {
    fn with<T>(&self, work: impl FnOnce(&Link) -> Result<T>) -> std::result::Result<T, StoreError> {
        self.0.link().and_then(|link| work(&link)).map_err(|error| store_error(&self.0, &error))
    }

    /// Applies `change` to the shared state. Fails unless this gateway owns the LUN. A handover to another
    /// gateway waits for this call to finish.
    fn change(&self, change: impl Fn(&mut State)) -> std::result::Result<(), StoreError> {
        self.with(|_| {
            let refused = || GatewayError::Refused("another gateway owns the LUN".into());
            let (open, _token) = self.0.gate.enter_or_wait().ok_or_else(refused)?;
            let changed = open.link.update(|state| {
                change(state);
                Ok(())
            });
            changed.map(drop)
        })
    }

    fn area(&self) -> String {
        claims_object(&self.0.image_id)
    }
}

impl ParameterStore for Metadata {
    fn load(&self) -> std::result::Result<Option<SavedParameters>, StoreError> {
        Ok(self.with(Link::read)?.lun.parameters.map(Into::into))
    }

    fn save(&self, parameters: &SavedParameters) -> std::result::Result<(), StoreError> {
        self.change(|state| state.parameters = Some(parameters.into()))
    }
}

impl ClaimStore for Metadata {
    fn open_area(&self) -> Arc<dyn Disk> {
        Arc::new(Self(self.0.clone()))
    }

    fn content_id(&self) -> std::result::Result<u64, StoreError> {
        Ok(self.with(Link::read)?.content_id)
    }

    fn set_content_id(&self, id: u64) -> std::result::Result<(), StoreError> {
        self.change(|state| state.content_id = id)
    }
}

/// Exposes the claim metadata area as a disk. It relies on each RADOS operation being atomic and durable.
impl Disk for Metadata {
    fn geometry(&self) -> Geometry {
        Geometry { size: Layout::RESERVED_LEN, thin: false, read_only: false, ..self.0.gate.geometry() }
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> std::result::Result<(), DiskError> {
        let link = self.0.link().map_err(|_| not_owner())?;
        let data = match link.object.client.read(&self.area(), offset, buf.len()) {
            Err(error) if error.is_not_found() => Vec::new(),
            read => read.map_err(|error| DiskError::Read(self.io_error(&link, error.into())))?,
        };
        buf.fill(0);
        buf.iter_mut().zip(data).for_each(|(to, from)| *to = from);
        Ok(())
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> std::result::Result<(), DiskError> {
        let (open, _token) = self.0.gate.enter_or_wait().ok_or_else(not_owner)?;
        let data: Vec<u8> = bufs.iter().flat_map(|buf| buf.iter().copied()).collect();
        let written = open.link.object.client.write(&self.area(), offset, &data);
        written.map_err(|error| DiskError::Write(self.io_error(&open.link, error.into())))
    }

    fn write_zeroes(&self, offset: u64, len: u64, _: bool) -> std::result::Result<(), DiskError> {
        self.write_at(&[IoSlice::new(&vec![0; usize::try_from(len).unwrap_or(0)])], offset)
    }

    fn flush(&self) -> std::result::Result<(), DiskError> {
        Ok(())
    }

    fn block_status(&self, _: u64, len: u64) -> std::result::Result<(BlockStatus, u64), DiskError> {
        Ok((BlockStatus::Mapped, len))
    }

    fn close(&self) -> std::result::Result<(), DiskError> {
        Ok(())
    }
}

impl Metadata {
    fn io_error(&self, link: &Link, error: GatewayError) -> io::Error {
        if error.is_fatal() {
            self.0.gate.access.lose(link);
        }
        io::Error::other(error)
    }
}
