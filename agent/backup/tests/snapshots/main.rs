//! Tests of the whole crate, with real files, the real restic and a real MinIO.
#![cfg(test)]

mod bed;
mod damage;
mod faults;
mod minio;
mod moment;
mod replicas;
mod restic;
mod standby;
mod standby_bed;
mod streams;
mod tracking;
