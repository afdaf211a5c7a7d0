//! Tests of followers, which forward calls to the leader.

mod agents;
mod calls;
mod echo;
mod followers;
mod group;
mod leader_change;
