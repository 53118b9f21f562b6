//! Handles to a session and its logical units. They are cheap to clone, and can be used concurrently.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use lunkeep_common::login::{ConnectionParameters, SessionParameters};
use lunkeep_common::name::{IscsiName, PortalGroupTag, Tsih};
use lunkeep_common::pdu::task_management::{TaskManagementFunction, TaskManagementResult};
use lunkeep_common::scsi::capacity::Capacity;
use lunkeep_common::scsi::inquiry::StandardInquiry;
use lunkeep_common::scsi::{Asc, Lun, SenseKey};
use lunkeep_common::text::{Pairs, TargetAddress};
use tokio::sync::{mpsc, oneshot, watch};

use super::driver::{Message, Reply};
use super::error::{Error, LostCause};
use super::pending::Pending;
use super::state::Slot;
use crate::iscsi::commands::{
    CommandError, Completion, Inquiry, Operation, Read, ReadCapacity10, ReadCapacity16, ReportLuns, Request,
    SynchronizeCache, TestUnitReady, Transfer, VitalProductData, Write,
};
use crate::iscsi::session::SubmitError;
use crate::limits::UNIT_ATTENTIONS_MAX;

/// A session's peer and negotiated parameters.
#[derive(Clone, Debug)]
pub struct SessionInfo {
    /// The portal, after redirections.
    pub portal: TargetAddress,
    /// The target; `None` in a discovery session.
    pub target: Option<IscsiName>,
    /// TargetAlias, if the target has one.
    pub alias: Option<String>,
    /// The target portal group.
    pub portal_group: Option<PortalGroupTag>,
    /// The target's session identifying handle (TSIH).
    pub tsih: Tsih,
    /// The negotiated session parameters.
    pub parameters: SessionParameters,
    /// The negotiated parameters of the first connection.
    pub connection: ConnectionParameters,
}

/// A session in the full feature phase. It logs out when the last handle is dropped; [`Session::logout`]
/// waits for that.
#[derive(Clone, Debug)]
pub struct Session {
    messages: mpsc::Sender<Message>,
    abandoned: mpsc::UnboundedSender<u64>,
    next_id: Arc<AtomicU64>,
    end: watch::Receiver<Option<Error>>,
    info: Arc<SessionInfo>,
    /// Keeps other sessions of this node from using the ISID.
    _slot: Option<Arc<Slot>>,
}

impl Session {
    pub(super) fn new(
        messages: mpsc::Sender<Message>,
        abandoned: mpsc::UnboundedSender<u64>,
        end: watch::Receiver<Option<Error>>,
        info: SessionInfo,
    ) -> Self {
        Self { messages, abandoned, next_id: Arc::default(), end, info: Arc::new(info), _slot: None }
    }

    /// Keeps `slot` locked for as long as the session has a handle.
    pub(crate) fn holding(self, slot: Option<Slot>) -> Self {
        Self { _slot: slot.map(Arc::new), ..self }
    }

    /// The session's peer and negotiated parameters.
    #[must_use]
    pub fn info(&self) -> &SessionInfo {
        &self.info
    }

    /// Returns a handle to a logical unit, without checking that it exists.
    #[must_use]
    pub fn lun(&self, lun: Lun) -> LunHandle {
        LunHandle { session: self.clone(), lun }
    }

    /// Sends a raw command. `operation` names it in messages. Dropping the future aborts the command with
    /// ABORT TASK.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session ends, [`Error::Submit`] if it rejects the command, and [`Error::Task`]
    /// if the command ends without a SCSI status.
    pub async fn execute(
        &self,
        operation: &'static str,
        lun: Lun,
        request: Request,
    ) -> Result<Completion, Error> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let abandoned = self.abandoned.clone();
        let abandon = move || {
            // This fails only if the session has ended.
            let _ = abandoned.send(id);
        };
        let result = self.call(|reply| Message::Command { id, lun, request, reply }, abandon).await?;
        result.map_err(|failure| Error::Task { portal: self.info.portal.clone(), operation, failure })
    }

    /// Sends a task management function for a logical unit or the target. Commands that it ends fail as
    /// aborted.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session ends, and [`Error::Submit`] if it is logging out.
    pub async fn manage(
        &self,
        function: TaskManagementFunction,
        lun: Lun,
    ) -> Result<TaskManagementResult, Error> {
        self.call(|reply| Message::Manage { function, lun, reply }, || ()).await
    }

    /// Sends a text request, and returns the target's keys.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session ends, [`Error::Submit`] if it is logging out or the text is too long,
    /// and [`Error::Text`] if the request is rejected or the response is malformed.
    pub async fn text(&self, pairs: Pairs) -> Result<Pairs, Error> {
        let result = self.call(|reply| Message::Text { pairs, reply }, || ()).await?;
        result.map_err(|error| Error::Text { portal: self.info.portal.clone(), error })
    }

    /// Rejects new commands, waits for the outstanding ones, and logs out.
    ///
    /// # Errors
    /// [`Error::Lost`] if the session ends without a clean logout.
    pub async fn logout(self) -> Result<(), Error> {
        // If this fails, the session has already ended, and `ended` reports how.
        drop(self.messages.send(Message::Logout).await);
        match self.ended().await {
            Error::Lost {
                cause: LostCause::Session(crate::iscsi::session::SessionError::LoggedOut), ..
            } => Ok(()),
            other => Err(other),
        }
    }

    /// Waits for the session to end, and returns the reason.
    pub async fn ended(&self) -> Error {
        let gone = || Error::Lost { portal: self.info.portal.clone(), cause: LostCause::Gone };
        let mut end = self.end.clone();
        end.wait_for(Option::is_some).await.ok().and_then(|end| end.clone()).unwrap_or_else(gone)
    }

    /// Sends a message to the session's task and waits for the reply. Calls `abandon` if the future is
    /// dropped first.
    async fn call<T>(
        &self,
        build: impl FnOnce(Reply<T>) -> Message,
        abandon: impl FnOnce() + Unpin,
    ) -> Result<T, Error> {
        let (reply, answer) = oneshot::channel::<Result<T, SubmitError>>();
        let answer = Pending::new(answer, abandon);
        if self.messages.send(build(reply)).await.is_err() {
            return Err(self.ended().await);
        }
        match answer.await {
            Ok(result) => Ok(result?),
            Err(_) => Err(self.ended().await),
        }
    }
}

/// A logical unit of a session.
#[derive(Clone, Debug)]
pub struct LunHandle {
    session: Session,
    lun: Lun,
}

impl LunHandle {
    /// The logical unit number.
    #[must_use]
    pub const fn lun(&self) -> Lun {
        self.lun
    }

    /// The session that this handle uses.
    #[must_use]
    pub const fn session(&self) -> &Session {
        &self.session
    }

    /// Runs an operation.
    ///
    /// # Errors
    /// [`Error::Command`] for any status other than GOOD, including unit attentions, and for malformed data.
    /// Otherwise as for [`Session::execute`].
    pub async fn run<O: Operation>(&self, operation: &O) -> Result<O::Output, Error> {
        let request = operation.request().map_err(|error| self.command(error))?;
        let completion = self.session.execute(operation.name(), self.lun, request).await?;
        operation.finish(completion).map_err(|error| self.command(error))
    }

    /// Sends a CDB of any length, and returns the status, the sense data and the data, whatever the status is.
    ///
    /// # Errors
    /// [`Error::Command`] if the CDB is empty or longer than 260 bytes. Otherwise as for [`Session::execute`].
    pub async fn execute(&self, cdb: &[u8], transfer: Transfer) -> Result<Completion, Error> {
        let request = Request::with_cdb(cdb, transfer).map_err(|error| self.command(error))?;
        self.session.execute("the command", self.lun, request).await
    }

    /// Repeats TEST UNIT READY until no unit attention is left, and returns the unit attentions.
    ///
    /// # Errors
    /// As for [`LunHandle::run`]. Fails with the last unit attention if they do not stop.
    pub async fn ready(&self) -> Result<Vec<Asc>, Error> {
        let mut attentions = Vec::new();
        loop {
            match self.run(&TestUnitReady).await {
                Ok(()) => return Ok(attentions),
                Err(failure) => {
                    if let Error::Command { error, .. } = &failure
                        && let Some(asc) = error.unit_attention()
                        && attentions.len() < UNIT_ATTENTIONS_MAX as usize
                    {
                        attentions.push(asc);
                    } else {
                        return Err(failure);
                    }
                }
            }
        }
    }

    /// Reads the standard INQUIRY data.
    ///
    /// # Errors
    /// As for [`LunHandle::run`].
    pub async fn inquiry(&self) -> Result<StandardInquiry, Error> {
        self.run(&Inquiry).await
    }

    /// Reads the body of a vital product data page.
    ///
    /// # Errors
    /// As for [`LunHandle::run`]. A device without the page returns ILLEGAL REQUEST.
    pub async fn vital_product_data(&self, page: u8) -> Result<Bytes, Error> {
        self.run(&VitalProductData(page)).await
    }

    /// Reads the capacity and block size with READ CAPACITY(16), falling back to READ CAPACITY(10).
    ///
    /// # Errors
    /// As for [`LunHandle::run`].
    pub async fn read_capacity(&self) -> Result<Capacity, Error> {
        match self.run(&ReadCapacity16).await {
            Err(Error::Command { error: CommandError::Status { sense: Some(sense), .. }, .. })
                if sense.key == SenseKey::IllegalRequest =>
            {
                self.run(&ReadCapacity10).await
            }
            other => other,
        }
    }

    /// Lists the target's logical units that are visible to this initiator.
    ///
    /// # Errors
    /// As for [`LunHandle::run`].
    pub async fn report_luns(&self) -> Result<Vec<Lun>, Error> {
        self.run(&ReportLuns).await
    }

    /// Reads blocks. `block_len` comes from [`LunHandle::read_capacity`].
    ///
    /// # Errors
    /// As for [`LunHandle::run`].
    pub async fn read(&self, lba: u64, blocks: u32, block_len: u32) -> Result<Bytes, Error> {
        self.run(&Read { lba, blocks, block_len, force_unit_access: false }).await
    }

    /// Writes whole blocks. They are durable once a later [`LunHandle::flush`] has succeeded.
    ///
    /// # Errors
    /// As for [`LunHandle::run`]. After [`Error::Lost`] or [`Error::Task`], any part of the data may have
    /// been written.
    pub async fn write(&self, lba: u64, data: Bytes, block_len: u32) -> Result<(), Error> {
        self.run(&Write { lba, data, block_len, force_unit_access: false }).await
    }

    /// Flushes the whole unit with SYNCHRONIZE CACHE.
    ///
    /// # Errors
    /// As for [`LunHandle::run`]. After an error, any write since the last successful flush may be lost.
    pub async fn flush(&self) -> Result<(), Error> {
        self.run(&SynchronizeCache).await
    }

    fn command(&self, error: CommandError) -> Error {
        Error::Command { portal: self.session.info.portal.clone(), lun: self.lun, error }
    }
}
