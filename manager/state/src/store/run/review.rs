//! Shows each transaction of a user's call to a reviewer before it is proposed.
//!
//! A service that answers users holds a [`StoreView`], which cannot propose. It has two ways to a
//! handle that can:
//! - [`StoreView::for_call`] takes the reviewer that the guard has put into the request. A request
//!   without a reviewer is refused.
//! - [`StoreView::unreviewed`] needs an [`Exemption`], which names the reason.
//!
//! The reviewer is part of the handle, so it also applies in a stream or in a spawned task.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use skep_proto::model::ApiRights;
use skep_proto::pb;

use super::{Store, StoreView};
use crate::caller::{CallerError, CallerStacks};
use crate::store::{Change, ProposeError, State, Transaction};

/// Decides on the changes of one caller, and describes them for the audit log. The guard adds an
/// `Arc<dyn Reviewer>` to the extensions of each request that it admits.
pub trait Reviewer: Send + Sync {
    /// Checks the changes of a call.
    ///
    /// # Errors
    /// If the caller lacks a right.
    fn check(&self, state: &State, changes: &[Change]) -> Result<(), ProposeError>;

    /// Returns all rights that the caller lacks for a deploy.
    fn problems(&self, state: &State, changes: &[Change]) -> Vec<pb::StackProblem>;

    /// Returns the change that records the transaction.
    fn record(&self, state: &State, transaction: &Transaction) -> Option<Change>;

    /// Returns the name of the caller, as in the audit log.
    fn author(&self) -> String;

    /// Returns the rights of the caller.
    fn rights(&self) -> &ApiRights;
}

impl fmt::Debug for dyn Reviewer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Reviewer").field(&self.author()).finish()
    }
}

/// The reason why a service for users proposes a change without a check of rights and without the
/// reviewer's audit record.
#[derive(Clone, Copy, Debug)]
pub enum Exemption {
    /// The proof of identity replaces the rights. The transaction has its own audit record.
    Login,
    /// The transaction is itself the audit record of an order to a node.
    OrderRecord,
    /// The leader notes which notices a deploy has shown, and whether it has failed. The deploy has had its review.
    SeenNotices,
    /// The leader stores its own verdict on a release, which a viewer may be the first to see.
    ReleaseVerdict,
    /// The nodes test a new backup target. The target has its review when it is stored.
    TargetProbe,
    /// The leader stores the damage that it has met while it read a backup target.
    FoundDamage,
    /// The leader orders a snapshot before a removal. The right to remove the volume covers it.
    SafetySnapshot,
    /// The leader notes that a user has fetched a recovery key. The call has its own audit record.
    FetchedKey,
    /// The daemon of a manager reports a step of a git follower. No token may make this call.
    FollowerReport,
}

/// The store of one call. Each of its transactions passes the reviewer of that call.
#[derive(Clone, Debug)]
pub struct CallStore {
    store: Store,
    reviewer: Arc<dyn Reviewer>,
}

impl Deref for CallStore {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.store
    }
}

impl CallStore {
    /// Returns the name of the caller.
    pub fn author(&self) -> String {
        self.reviewer.author()
    }

    /// Returns the rights of the caller.
    pub fn caller_rights(&self) -> &ApiRights {
        self.reviewer.rights()
    }

    /// Returns the stacks to which the caller is limited.
    pub fn caller_stacks(&self) -> CallerStacks {
        CallerStacks(self.caller_rights().stacks.clone())
    }

    /// Returns all rights that the caller lacks for a deploy with these changes.
    pub fn missing_rights(&self, changes: &[Change]) -> Vec<pb::StackProblem> {
        self.reviewer.problems(&self.read(), changes)
    }
}

impl StoreView {
    /// Returns the store of the call to which a request belongs.
    ///
    /// # Errors
    /// If the guard has not given the request a reviewer.
    pub fn for_call<T>(&self, request: &tonic::Request<T>) -> Result<CallStore, CallerError> {
        let reviewer = request.extensions().get::<Arc<dyn Reviewer>>().ok_or(CallerError::Unreviewed)?;
        let store = Store { view: self.clone(), reviewer: Some(Arc::clone(reviewer)) };
        Ok(CallStore { store, reviewer: Arc::clone(reviewer) })
    }

    /// Returns a handle whose proposals pass no reviewer. Use it for one write, and do not keep it.
    pub fn unreviewed(&self, _reason: Exemption) -> Store {
        Store { view: self.clone(), reviewer: None }
    }
}

impl Store {
    /// Checks a transaction and adds its audit record, if this handle belongs to a call.
    pub(super) fn review(&self, transaction: &mut Transaction) -> Result<(), ProposeError> {
        let Some(reviewer) = &self.reviewer else { return Ok(()) };
        let state = self.read();
        reviewer.check(&state, &transaction.changes)?;
        let record = reviewer.record(&state, transaction);
        transaction.changes.extend(record);
        Ok(())
    }
}
