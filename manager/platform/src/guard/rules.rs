//! The table of all RPCs that a token can call.

use skep_proto::model::ApiRole;

use super::GuardError;
use super::identity::Actor;
use super::scope::{self, Filter, Scope, edited};

/// The right that a call needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Right {
    View,
    /// Like `View`, but not for the API socket of a task.
    Logs,
    Exec,
    Operate,
    /// Like `Operate`, for a call that can only return to stored specs.
    Restore,
    Deploy,
    Admin,
    /// Like `Admin`, for a call that reveals keys. The audit log records it.
    Export,
}

/// The rule of one RPC. The filters do not apply to admins.
#[derive(Clone, Copy)]
pub(super) struct CallRule {
    pub(super) right: Right,
    pub(super) request: Option<Filter>,
    pub(super) reply: Option<Filter>,
}

/// Returns the rule of an RPC, or `None` if no token may call it.
#[expect(clippy::too_many_lines, reason = "one table, with a row for each call")]
pub(super) fn rule(path: &str) -> Option<CallRule> {
    macro_rules! filter {
        (_) => {
            None
        };
        ($name:ident) => {
            Some(|scope, bytes| edited(scope, bytes, scope::$name))
        };
    }
    macro_rules! table {
        ($($path:pat => $right:ident, $request:tt, $reply:tt;)*) => {
            match path.strip_prefix("/skep.v1.")? {
                $($path => Some(CallRule { right: Right::$right, request: filter!($request), reply: filter!($reply) }),)*
                _ => None,
            }
        };
    }
    table! {
        "Rights/GetCaller" | "Rights/LogOut" => View, _, _;
        // These need no token at all. The right keeps out only the API sockets of tasks.
        "Rights/ListLoginPages" | "Rights/LogIn" => Logs, _, _;
        "Rights/CreateLoginRule" | "Rights/ListLoginRules" => Admin, _, _;
        "Control/GetCluster" => View, _, cluster;
        "Control/ListNodes" | "Control/GetNode" => View, _, node;
        "Control/WatchNode" => View, _, node_progress;
        "Control/GetService" => View, _, service;
        "Control/ListServices" => View, _, listed_service;
        "Control/GetServiceHistory" => View, service_ref, history;
        "Control/WatchService" => View, service_ref, progress;
        "Control/GetServiceUsage" => View, service_ref, _;
        "Control/GetTask" => View, _, task;
        "Control/ListTasks" => View, task_page, listed_task;
        "Control/GetObject" => View, _, object;
        "Control/ListObjects" => View, _, listed_object;
        "Control/WatchObjects" => View, _, object_change;
        "Control/WatchChanges" => View, _, change_batch;
        "Control/WatchStack" => View, stack_ref, stack_progress;
        "Volumes/ListClusterVolumes" => View, _, volumes;
        "Volumes/ListVolumeMoves" => View, _, volume_moves;
        "Certificates/GetCertificateSettings" => View, _, _;
        "Certificates/RetryCertificate" => Operate, certificate_host, _;
        "Certificates/UpdateAcme" => Admin, _, _;
        "Control/ServiceLogs" => Logs, logs, _;
        "History/ListPastLines" | "History/ListFailedRequests" | "History/ListSamples" => Logs, history_query, _;
        "History/ListTimeline" => Logs, history_query, timeline;
        "History/PurgeHistory" => Admin, _, _;
        "Routes/ListRoutes" => View, _, listed_routes;
        "Routes/GetEdgeSettings" => View, _, _;
        "Routes/RouteLogs" => Logs, route_logs, request_records;
        "Routes/SetEdgeSettings" => Admin, _, _;
        "Routes/PauseRoutes" | "Routes/ResumeRoutes" => Operate, paused_ref, _;
        "Tunnels/GetTunnelTarget" => Exec, task_ref, tunnel_target;
        "Tunnels/OpenTunnel" => Exec, tunnel, _;
        "Tunnels/CreateOneOff" => Exec, one_off, _;
        "Control/UpdateService" => Operate, update, service;
        "Control/ScaleService" | "Control/RestartService" => Operate, service_ref, service;
        "Control/RunJob" | "Control/RebalanceService" => Operate, service_ref, _;
        "Control/RebindData" => Deploy, service_ref, rebound;
        "Control/RollbackService" | "Control/ControlUpdate" => Restore, service_ref, service;
        "Control/GetRollbackPlan" | "Control/RollbackStack" => Restore, stack_ref, rollback_plan;
        "Control/CreateService" => Deploy, creation, created;
        "Control/RemoveService" | "Control/CreateObject" => Deploy, _, _;
        "Control/UpdateObject" | "Control/AddObjectVersion" | "Control/RemoveObject" => Deploy, object_ref, _;
        "Control/GetStackPlan" | "Control/DeployStack" => Deploy, deploy, plan;
        "Control/NoteFailedDeploy" => Deploy, stack_ref, _;
        "Control/RemoveStack"  | "Volumes/ListStackVolumes" => Deploy, stack_ref, _;
        // These two check the stack when the node has told it (`service/orders.rs`).
        "Volumes/RemoveClusterVolume" | "Volumes/RestoreClusterVolume" => Deploy, _, _;
        // These calls find only the volumes of the caller's stacks (`backups/choice.rs`).
        "Backups/ListVolumeBackups" => View, _, volume_backups;
        "Backups/ListBackupTargets" | "Backups/ListSnapshots" => View, _, _;
        "Backups/GetBackupJob" => View, _, backup_job;
        "Backups/CreateSnapshots" | "Backups/CheckSnapshots" => Operate, _, _;
        "Backups/RestoreSnapshot" | "Backups/ExportSnapshot" | "Backups/CancelRestore" => Deploy, _, _;
        "Backups/RemoveSnapshots" | "Backups/RecoverNode" => Admin, _, _;
        "Backups/AddBackupTarget" | "Backups/RemoveBackupTarget" | "Backups/ResumeBackupTarget" => Admin, _, _;
        "ClusterImages/ListClusterImages" => Deploy, repository, listed_image;
        "ClusterImages/RemoveClusterImage" | "ClusterImages/PushImage" => Deploy, repository, _;
        "ClusterImages/ShareImage" => Deploy, shared_image, _;
        "ClusterImages/GetBlobCopy" => Deploy, _, _;
        "Control/UpdateNode" | "Control/RemoveNode" | "Control/UpdateCluster" => Admin, _, _;
        "Followers/ListFollowers" => View, _, followers;
        "Followers/LookNow" => Deploy, stack_ref, _;
        "Followers/UpdateVariables" => Deploy, variables, _;
        "Followers/ControlFollower" => Restore, stack_ref, _;
        "Followers/GetFollowerLog" => View, stack_ref, _;
        "Followers/FollowStack" | "Followers/UpdateFollower" | "Followers/UnfollowStack" => Admin, _, _;
        "Control/SetNotifyUrl" => Admin, _, _;
        "Control/RotateToken" | "Control/CreateToken" | "Control/RotateUnlockKey" => Admin, _, _;
        "Authority/RotateRoot" | "Authority/WatchRotation" | "Authority/Abandon" => Admin, _, _;
        "Volumes/MoveVolumes" | "Volumes/CancelVolumeMoves" | "Tunnels/GetNetworkReport" => Admin, _, _;
        "Tunnels/TestPorts" => Admin, _, _;
        "Rights/CreateApiToken" | "Rights/ListApiTokens" | "Rights/RemoveApiToken" | "Rights/ListAudit" => Admin, _, _;
        "Control/GetUnlockKey" | "Control/GetBackup" | "Backups/GetRecoveryKey" => Export, _, _;
    }
}

/// Returns whether the audit log records this call of a node.
pub(super) fn is_audited_for_nodes(path: &str) -> bool {
    matches!(path, "/skep.v1.Ca/Join" | "/skep.v1.Membership/Leave" | "/skep.v1.SecretImport/ImportSecret")
}

/// Checks that `actor` may call an RPC that needs `right`.
pub(super) fn admit(scope: &Scope<'_>, actor: &Actor, method: &str, right: Option<Right>) -> Result<(), GuardError> {
    let needed = match (actor, right) {
        (Actor::Machine(_), _) | (_, Some(Right::View)) => return Ok(()),
        (Actor::Task(..), _) => return Err(GuardError::ReadOnlySocket(method.to_owned())),
        (_, None) => return Err(GuardError::NoRule(format!("call {method}"))),
        (_, Some(Right::Exec)) if !scope.rights.exec => return Err(GuardError::Exec),
        (_, Some(Right::Logs | Right::Exec)) => ApiRole::Viewer,
        (_, Some(Right::Operate | Right::Restore)) => ApiRole::Operator,
        (_, Some(Right::Deploy)) => ApiRole::Deployer,
        (_, Some(Right::Admin | Right::Export)) => ApiRole::Admin,
    };
    scope.require_role(needed, format_args!("call {method}"))
}
