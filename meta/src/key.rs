//! Keys of the metadata that several modules here name. `placement::key` has those that clients know, too.

/// Key of the `clock::Time` that the leader stored last.
pub const CLOCK: &str = "/clock";

/// Key of the name that people know the cluster by, as a JSON string.
pub const CLUSTER_NAME: &str = "/name";

/// Key of a count that rises whenever a person gives data up. Snapshots may have changed then, so no difference may build on them.
pub const LOSSES: &str = "/losses";

/// Key of the `txn::pool_losses::PoolLosses`. Whoever reads [`LOSSES`] as a prefix gets it, too.
pub const POOL_LOSSES: &str = "/losses/pools";

/// Prefix of the keys that say who sends an image where. Each is bound to that command's lease.
pub const SENDING: &str = "/sending/";

/// Prefix of the keys that say how an image's last runs of `image send` have ended: see `backup::txn::send_history`.
pub const SEND_HISTORY: &str = "/send-history/";

/// Prefix of the keys that carry a `note::Note`. They are only ever deleted, so none exists.
pub const NOTES: &str = "/audit-notes/";

/// Prefix of `OmittedRecords` keys: on disks, and in restored metadata until it is confirmed.
pub const LEFT_OUT: &str = "/left-out/";

/// Prefix of the API's records of requests that must not take effect twice.
pub const API_REQUESTS: &str = "/api-requests/";
