//! Tests real daemons that are connected by real networks, in normal use and after failures.
#![expect(clippy::unwrap_used, reason = "a test that cannot take its next step has failed")]

#[path = "../support/mod.rs"]
mod support;

mod api;
mod attacks;
mod build_clients;
mod build_steps;
mod certificates;
mod daily;
mod dashboard;
mod data;
mod data_identity;
mod docker_swarm;
mod docker_tools;
mod dual_stack;
mod environment;
mod feature_levels;
mod followers;
mod image_volumes;
mod interrupted_joins;
mod jobs;
mod joining;
mod keeper;
mod leaving;
mod locking;
mod machine;
mod machine_network;
mod managers;
mod metrics;
mod migration;
mod migration_dockerd;
mod networks;
mod nodes;
mod old_spares;
mod operator;
mod outages;
mod overlays;
mod own_registry;
mod readiness;
mod recovery;
mod reference;
mod refusals;
mod registry;
mod releases;
mod remote;
mod returning_managers;
mod rights;
mod rollbacks;
mod services;
mod ssh;
mod stack_sources;
mod stacks;
mod stalls;
mod survival;
mod task_logs;
mod task_sockets;
mod tasks;
mod tokens;
mod traces;
mod traefik;
mod updates;
#[path = "../upgrade/mod.rs"]
mod upgrade;
mod volume_moves;
mod volume_removal;
