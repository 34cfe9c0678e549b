//! Client records: EXCHANGE_ID, DESTROY_CLIENTID and RECLAIM_COMPLETE.

use super::lease::LeaseAction;
use super::state::{Client, StateTable};
use super::{Compound, MinorVersion, NFS4_OPAQUE_LIMIT};
use crate::xdr::{Reader, Writer};
use crate::{Host, Status, digest, octets};
use files_protocol::ClientId;
use std::rc::Rc;

const CLIENTS_MAX: usize = 4096;
/// The most clients at one address. Containers that share an address are each a client.
const HOST_CLIENTS_MAX: usize = 512;
/// The most bytes of a client's name that go into its label.
const LABEL_BYTES_MAX: usize = 128;

const EXCHGID4_FLAG_SUPP_MOVED_REFER: u32 = 0x0000_0001;
const EXCHGID4_FLAG_SUPP_MOVED_MIGR: u32 = 0x0000_0002;
const EXCHGID4_FLAG_SUPP_FENCE_OPS: u32 = 0x0000_0004;
const EXCHGID4_FLAG_BIND_PRINC_STATEID: u32 = 0x0000_0100;
const EXCHGID4_FLAG_USE_NON_PNFS: u32 = 0x0001_0000;
const EXCHGID4_FLAG_MASK_PNFS: u32 = 0x0007_0000;
const EXCHGID4_FLAG_UPD_CONFIRMED_REC_A: u32 = 0x4000_0000;
const EXCHGID4_FLAG_CONFIRMED_R: u32 = 0x8000_0000;
/// The flags that a client may send.
const EXCHANGE_ID_FLAGS: u32 = EXCHGID4_FLAG_SUPP_MOVED_REFER
    | EXCHGID4_FLAG_SUPP_MOVED_MIGR
    | EXCHGID4_FLAG_BIND_PRINC_STATEID
    | EXCHGID4_FLAG_MASK_PNFS
    | EXCHGID4_FLAG_UPD_CONFIRMED_REC_A;

// enum state_protect_how4
const SP4_NONE: u32 = 0;
const SP4_MACH_CRED: u32 = 1;
const SP4_SSV: u32 = 2;

/// Skips an `nfs_impl_id4`.
fn skip_impl_id(args: &mut Reader<'_>) -> Result<(), Status> {
    let _domain = args.bytes()?;
    let _name = args.bytes()?;
    let _date_seconds = args.u64()?;
    let _date_nanoseconds = args.u32()?;
    Ok(())
}

/// Finds the confirmed record that a client wants to update. Returns its clientid.
fn find_for_update(state: &StateTable, new: &Client) -> Result<u64, Status> {
    let (clientid, old) = state.find_confirmed(new.id_at_leader).ok_or(Status::NOENT)?;
    if old.uid != new.uid {
        return Err(Status::PERM);
    }
    if old.verifier != new.verifier {
        return Err(Status::NOT_SAME);
    }
    Ok(clientid)
}

impl<H: Host> Compound<'_, H> {
    /// Marks all clients at the caller's address, because it has named a session or a client that is not known here.
    pub(super) fn note_unknown_id(&self, state: &mut StateTable) {
        for client in state.clients.values_mut() {
            if self.is_at_callers_address(client) {
                client.may_have_moved = true;
            }
        }
    }

    fn is_at_callers_address(&self, client: &Client) -> bool {
        client.address.is_some_and(|address| address.ip() == self.caller.peer.remote.ip())
    }

    pub(super) async fn exchange_id(
        &mut self,
        args: &mut Reader<'_>,
        out: &mut Writer,
    ) -> Result<(), Status> {
        let verifier = args.u64()?;
        let owner = args.bytes_up_to(NFS4_OPAQUE_LIMIT)?;
        let flags = args.u32()?;
        let protection = args.up_to(SP4_SSV)?;

        let known_flags = match self.minor {
            MinorVersion::V1 => EXCHANGE_ID_FLAGS,
            MinorVersion::V2 => EXCHANGE_ID_FLAGS | EXCHGID4_FLAG_SUPP_FENCE_OPS,
        };

        // Both ways to protect a client's state need Kerberos.
        if flags & !known_flags != 0 || protection == SP4_MACH_CRED {
            return Err(Status::INVAL);
        }
        if protection == SP4_SSV {
            return Err(Status::ENCR_ALG_UNSUPP);
        }
        args.option(skip_impl_id)?;

        self.caller.check_any_export()?;
        let cluster = self.caller.server.host.cluster().ok_or(Status::DELAY)?.to_string();

        let state = &mut *self.state();
        let new = self.new_client(owner, verifier);
        let clientid = if flags & EXCHGID4_FLAG_UPD_CONFIRMED_REC_A != 0 {
            find_for_update(state, &new)?
        } else {
            self.register_client(state, new)?
        };

        let client = state.client_mut(clientid)?;
        let mut reply_flags = EXCHGID4_FLAG_USE_NON_PNFS;
        if client.is_confirmed {
            reply_flags |= EXCHGID4_FLAG_CONFIRMED_R;
        }
        out.u64(clientid).words(&[client.sequence.wrapping_add(1), reply_flags, SP4_NONE]);

        // The server's owner says which addresses share sessions, and its scope says where locks can be reclaimed.
        let minor_id = 0;
        let major_id = format!("{cluster} {}", self.caller.peer.local.ip());
        out.u64(minor_id).bytes(major_id.as_bytes()); // eir_server_owner
        out.bytes(cluster.as_bytes()); // eir_server_scope
        out.absent(); // eir_server_impl_id
        Ok(())
    }

    fn new_client(&self, owner: &[u8], verifier: u64) -> Client {
        let peer = self.caller.peer;
        // A client that has mounted two addresses counts them as two servers, and has a lease at each.
        let id = ClientId(u64::from_be_bytes(digest(&[&octets(peer.local.ip()), owner])));
        let name = String::from_utf8_lossy(owner.get(..LABEL_BYTES_MAX).unwrap_or(owner));

        Client {
            id_at_leader: Some(id),
            verifier,
            label: format!("{} at {}", name.replace(char::is_control, "?"), peer.remote.ip()),
            uid: self.caller.user.uid,
            address: Some(peer.remote),
            peer: Rc::downgrade(peer),
            last_seen: self.caller.server.now(),
            ..Client::default()
        }
    }

    /// Returns the clientid of a client's confirmed record if that still holds, and otherwise adds `new` as an unconfirmed one.
    /// The cases are those of RFC 8881, section 18.35.4.
    fn register_client(&self, state: &mut StateTable, new: Client) -> Result<u64, Status> {
        if let Some((clientid, old)) = state.find_confirmed(new.id_at_leader) {
            if old.uid != new.uid {
                if state.session_count(clientid) > 0 || !old.grants.is_empty() {
                    return Err(Status::CLID_INUSE);
                }
                state.expire_client(clientid);
            } else if old.verifier != new.verifier {
                self.check_duplicate_name(old, &new)?;
            } else if !old.may_have_moved {
                return Ok(clientid);
            }
        }

        // The new record replaces an earlier one that was never confirmed.
        state.clients.retain(|_, old| old.id_at_leader != new.id_at_leader || old.is_confirmed);

        let at_same_address =
            state.clients.values().filter(|client| self.is_at_callers_address(client)).count();
        if state.clients.len() >= CLIENTS_MAX || at_same_address >= HOST_CLIENTS_MAX {
            return Err(Status::DELAY);
        }

        let clientid = u64::from_be_bytes(state.generate_id());
        state.clients.insert(clientid, new);
        Ok(clientid)
    }

    /// A new verifier means a restart, unless the old client is still connected from another address.
    fn check_duplicate_name(&self, old: &Client, new: &Client) -> Result<(), Status> {
        if self.is_at_callers_address(old) || old.peer.strong_count() == 0 {
            return Ok(());
        }

        let server = self.caller.server;
        if server.duplicate_name_warnings.try_acquire(server.now()) {
            tracing::warn!(
                first = old.label,
                second = new.label,
                "two NFS clients have the same name: give each its own host name, or set nfs.nfs4_unique_id"
            );
        }

        // Taken for a restart, the second client would end the locks of the first.
        if !old.grants.is_empty() {
            return Err(Status::CLID_INUSE);
        }
        Ok(())
    }

    pub(super) fn destroy_clientid(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        let clientid = args.u64()?;

        let mut state = self.state();
        if !state.clients.contains_key(&clientid) {
            return Err(Status::STALE_CLIENTID);
        }
        if state.session_count(clientid) > 0 {
            return Err(Status::CLIENTID_BUSY);
        }

        state.expire_client(clientid);
        Ok(())
    }

    pub(super) fn reclaim_complete(&mut self, args: &mut Reader<'_>) -> Result<(), Status> {
        // For a single file system the operation ends a migration, and there are none.
        let one_fs = args.bool()?;
        if one_fs {
            self.require_current()?;
            return Ok(());
        }

        let clientid = self.clientid()?;
        let state = &mut *self.state();
        let client = state.clients.get_mut(&clientid).ok_or(Status::BADSESSION)?;
        if client.has_reclaimed {
            return Err(Status::COMPLETE_ALREADY);
        }
        client.has_reclaimed = true;

        for (image, lease) in &client.leases {
            if lease.needs_sweep {
                state.tasks.push_back(client.task(clientid, *image, LeaseAction::Sweep));
            }
        }
        Ok(())
    }

    /// A client may reclaim only until its RECLAIM_COMPLETE.
    pub(super) fn check_may_reclaim(&self) -> Result<(), Status> {
        if self.has_reclaimed()? { Err(Status::NO_GRACE) } else { Ok(()) }
    }

    /// A client may take new opens and locks only after its RECLAIM_COMPLETE.
    pub(super) fn check_reclaim_complete(&self) -> Result<(), Status> {
        if self.has_reclaimed()? { Ok(()) } else { Err(Status::GRACE) }
    }

    fn has_reclaimed(&self) -> Result<bool, Status> {
        Ok(self.state().client_mut(self.clientid()?)?.has_reclaimed)
    }
}
