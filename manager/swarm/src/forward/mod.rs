//! Forwards calls that only the leader can answer, so that clients can use any manager.
//!
//! - **Owns** the connections to the leader. If a follower receives a call, this component sends
//!   the call to the leader. The component sees each call before the manager's services do, both on
//!   the manager's port and on the daemon's socket. It reads only a call's path and headers, so it
//!   needs no code for individual RPCs.
//! - **Input and output.** The component receives requests, and looks up the current leader and its
//!   address. If this manager is the leader, its own services answer. Otherwise the component
//!   returns the leader's response. Headers, body and trailers are streamed in both directions. If
//!   the caller disconnects, the call to the leader ends too.
//! - **The caller's identity** is sent to the leader in a header ([`headers`]). Each manager
//!   removes this header from the calls that it receives. The header is trusted only if both the
//!   sender's certificate and the cluster state show that the sender is a manager of this cluster.
//!   The call then has the rights of the original caller.
//! - **Forwarded once.** A forwarded call is never forwarded again. If a follower gets a forwarded
//!   call, it declines the call with a response header. The manager that forwarded the call then
//!   waits for the next leader.
//! - **Executed at most once.** A call is retried only if it was certainly not executed: it was not
//!   sent, or the called manager declined it. Read-only calls ([`policy`]) are an exception, and
//!   may be retried until the response has started. If the response to any other call is lost, the
//!   caller gets an error, because only the caller knows whether a retry is safe. The error says
//!   that the change may or may not have been made.
//! - **No stale reads.** Before this manager answers a user's call, it confirms that it is still
//!   the leader ([`skep_manager_state::store::StoreView::barrier`]). So the response reflects every change that any
//!   manager has acknowledged. The permission check is also up to date: a caller that was just
//!   demoted to worker cannot use a manager's rights. If this manager is no longer the leader, it
//!   forwards the call without executing it.
//! - **No leader.** A call waits long enough for an election to finish. If there is still no
//!   leader, the call fails, and the error says which managers are missing and what to do. A newly
//!   elected leader counts as leader only after it has applied its first log entry.
//! - **Leader change.** When this manager loses leadership, it ends its open response streams with
//!   an error, because it gets no more data for them. The data (log lines, and the reasons why
//!   tasks wait) now goes to the next leader.
//! - **Why do clients not find the leader themselves?** A client uses the socket of one machine,
//!   and has no certificate to connect to other managers. **Why does each service not forward its
//!   own calls?** Fifty RPCs would need the same forwarding code, and the author of a new RPC could
//!   forget to add it.
//!
//! Files: [`policy`] (which calls are forwarded), [`headers`] (the headers between managers),
//! [`quorum`] (the error text when there is no leader), [`body`] (requests that can be resent, and
//! responses that can end early), [`client`] (connections to the leader), [`service::limiter`] (how
//! many requests are read at the same time), [`service`] (the forwarding itself).

pub mod body;
pub mod client;
pub mod error;
pub mod headers;
pub mod policy;
pub mod quorum;
pub mod service;

pub use error::ForwardError;
pub use service::{Forward, ForwardContext, LocalCalls};
