//! Imports the public modules, types, functions and constants of the releases up to 093c22df. The
//! file does not compile if one of them has moved without a re-export. `list-rust-paths` writes it.
#![expect(unused_imports, reason = "the imports are the test")]

use skep_agent::assignment::{Assignments as _, TaskAssignment as _};
use skep_agent::client::{Connect as _, ConnectError as _, TlsConnect as _, connect_with as _};
use skep_agent::contact::LeaderContact as _;
use skep_agent::disk::Files as _;
use skep_agent::executor::cdi::{CdiDevice as _, read_devices as _};
use skep_agent::executor::container::{
    PORTS_LABEL as _, SpecError as _, container_id as _, exited as _, recovered as _, spec as _, started as _,
    task_id as _,
};
use skep_agent::executor::describe::{
    MachineFacts as _, describe as _, machine_hostname as _, read_machine_facts as _,
};
use skep_agent::executor::options::{NodeFacts as _, TaskOptionError as _, add_options as _};
use skep_agent::executor::run::RuntimeExecutor as _;
use skep_agent::executor::template::expand as _;
use skep_agent::executor::tunnel::{GuestApi as _, ServeGuest as _, outgoing as _, relay as _};
use skep_agent::executor::units::{NodeUnits as _, UnitError as _};
use skep_agent::executor::{
    ApiSocketServer as _, RuntimeExecutor as _, TaskSettings as _, cdi as _, container as _, describe as _,
    disk_space as _, options as _, remove_task_files as _, run as _, template as _, tunnel as _, units as _,
};
use skep_agent::identity::certificate::{Identity as _, Validity as _, first_certificate as _};
use skep_agent::identity::client::{
    IssuedIdentity as _, JoinOptions as _, is_token_for as _, join as _, renew as _, withdraw as _,
};
use skep_agent::identity::disk::{
    is_exposed as _, is_sealed as _, load as _, load_public as _, remove as _, set_sealed as _, store as _,
};
use skep_agent::identity::tls::{check_trust as _, credentials as _, joiner_config as _, unverified_config as _};
use skep_agent::identity::{
    Identity as _, IdentityError as _, Validity as _, certificate as _, client as _, disk as _, tls as _,
};
use skep_agent::keeper::{inform as _, main as _};
use skep_agent::logs::batch::{BYTES_MAX as _, LINES_MAX as _, LineBatch as _, options as _};
use skep_agent::logs::{batch as _, run as _};
use skep_agent::network::run::{ConnectTaskError as _, NodeNetworks as _};
use skep_agent::network::view::NetworkView as _;
use skep_agent::network::{NetworkView as _, NodeNetworks as _, run as _, view as _};
use skep_agent::node::{NodeEffect as _, NodeMachine as _};
use skep_agent::order::{
    Exited as _, Fault as _, FaultKind as _, Recovered as _, Started as _, TaskOrder as _, Template as _,
    TemplateKey as _,
};
use skep_agent::record::{DecodeError as _, EncodedList as _, SALT_LEN as _, decode as _, encode as _};
use skep_agent::report::{BATCH_MAX as _, ReportBatch as _, Reporter as _, UNACKNOWLEDGED_MAX as _};
use skep_agent::run::agent::{Agent as _, AgentConfig as _, AgentView as _};
use skep_agent::run::{Agent as _, AgentConfig as _, AgentView as _, agent as _, driver as _};
use skep_agent::session::{
    AgentSessionEffect as _, AgentSessionInput as _, BACKOFF_MAX as _, BACKOFF_MIN as _, MANAGERS_MAX as _,
    ManagerSession as _, NEXT_DELAY_MAX as _, REDIRECTS_MAX as _, WELCOME_TIMEOUT as _,
};
use skep_agent::sim::run::{SimConfig as _, SimCounts as _, SimExecutor as _};
use skep_agent::sim::{SimConfig as _, SimExecutor as _, run as _};
use skep_agent::sys::{ExecError as _, Executor as _, LogItem as _, LogLine as _, LogOptions as _, LogStream as _};
use skep_agent::task::machine::{RETRY_DELAY as _, STOP_RETRY_DELAY_MAX as _, TRIES_MAX as _, TaskMachine as _};
use skep_agent::task::message::{TaskEffect as _, TaskInput as _};
use skep_agent::task::{
    RETRY_DELAY as _, STOP_RETRY_DELAY_MAX as _, TRIES_MAX as _, TaskEffect as _, TaskInput as _, TaskMachine as _,
    machine as _, message as _, status as _,
};
use skep_agent::vault::disk::list_key::set_sealed as _;
use skep_agent::vault::disk::{Vault as _, list_key as _, new_unlock_key as _};
use skep_agent::vault::file::{LockFile as _, SealedKey as _};
use skep_agent::vault::{Vault as _, VaultError as _, disk as _, file as _, new_unlock_key as _};
use skep_agent::worker::{IDLE_TEMPLATES_MAX as _, TaskList as _, TaskRecord as _, Worker as _, WorkerEffect as _};
use skep_agent::write_schedule::{LAZY_DELAY as _, WriteSchedule as _};
use skep_agent::{
    Agent as _, AgentConfig as _, AgentError as _, AgentView as _, assignment as _, client as _, contact as _,
    disk as _, executor as _, identity as _, keeper as _, logs as _, network as _, node as _, order as _, record as _,
    report as _, run as _, session as _, sim as _, sys as _, task as _, vault as _, worker as _, write_schedule as _,
};
use skep_backup::{
    CaptureReport as _, CaptureRequest as _, CaptureSource as _, CaptureVolume as _, CheckOptions as _,
    CheckSummary as _, ContentId as _, FolderList as _, FolderStorage as _, Meter as _, NamedFile as _, Pause as _,
    PruneReport as _, RepoError as _, RepoErrorKind as _, Repository as _, RepositoryKey as _, S3Bucket as _,
    S3Credentials as _, S3Location as _, S3Request as _, S3Signer as _, S3Storage as _, SnapshotInfo as _,
    SnapshotList as _, Storage as _, StoredObject as _, TARGET_MARKER as _, capture as _, decode_text as _,
    is_object_name as _, new_recovery_key as _, probe as _, retrying as _,
};
use skep_builder::dockerfile::{
    CheckWarning as _, Dockerfile as _, DockerfileError as _, LineRange as _, check_frontend as _,
};
use skep_builder::pattern::{
    PathFilter as _, PatternError as _, Wildcard as _, has_wildcards as _, ignore_patterns as _,
};
use skep_builder::plan::{
    BaseConfigs as _, BuildPlan as _, BuildStage as _, BuildStep as _, BuiltLayer as _, CacheSharing as _,
    CopySource as _, CopyStep as _, External as _, FileSource as _, ImageDraft as _, ModeChange as _, MountAccess as _,
    PlanOptions as _, Planned as _, RunMount as _, RunNetwork as _, RunStep as _, StepAction as _, plan as _,
};
use skep_builder::remote::{
    Checkout as _, Download as _, GitAccess as _, GitSource as _, RemoteError as _, checkout as _, download as _,
    hide_logins as _, is_web_url as _,
};
use skep_builder::{
    BuildClient as _, BuildError as _, BuildErrorKind as _, BuildEvent as _, BuildLimits as _, BuildNetwork as _,
    BuildRequest as _, Builder as _, BuiltImage as _, CacheKind as _, CacheRecord as _, ChangeStamp as _,
    CheckReport as _, ClientFolder as _, ClusterBase as _, ClusterSearch as _, ContextSource as _,
    DockerfileSource as _, ErrorLocation as _, FileChunk as _, FolderEntry as _, FolderEntryKind as _,
    FolderQuery as _, NoCache as _, Sandbox as _, StepNumber as _, StepOutcome as _, WHOLE_BUILD as _, dockerfile as _,
    folder_archive as _, list_folder as _, pattern as _, plan as _, remote as _,
};
use skep_cli::{Exit as _, definitions as _, main as _};
use skep_client::{Exit as _, definitions as _, main as _};
use skep_common::bpf::instruction::{EXIT as _, Instruction as _, LOAD as _, RESULT as _};
use skep_common::bpf::sys::{Map as _, attach as _, load as _};
use skep_common::bpf::{Instruction as _, instruction as _, sys as _};
use skep_common::decimal::{format as _, parse as _};
use skep_common::disk::{
    BackgroundRemover as _, TempPath as _, remove_tree as _, remove_tree_at as _, replace as _, sync_parent as _,
};
use skep_common::duration::{go_duration as _, human_duration as _, parse as _};
use skep_common::kernel::{
    MISSING_MODULE_ADVICE as _, OldKernel as _, check_release as _, explain as _, release as _, version as _,
};
use skep_common::label::has_label as _;
use skep_common::name::has_prefix as _;
use skep_common::size::{is_log_size as _, parse as _, parse_log_size as _};
use skep_common::sys::watch_readable as _;
use skep_common::terminal::{escape_line as _, escape_lines as _, is_control as _, quote as _};
use skep_common::{
    ContainerId as _, bpf as _, decimal as _, disk as _, duration as _, kernel as _, label as _, name as _, size as _,
    sys as _, terminal as _,
};
use skep_compose::{
    BuildSection as _, ComposeError as _, LoadOptions as _, LocalFiles as _, PathFacts as _, Place as _, Project as _,
    ProjectFiles as _, ProjectMount as _, Remark as _, Remarks as _, SERVICE_CONTEXT as _, STANDARD_INPUT as _,
    ServiceBuild as _, ServiceCheck as _, Stack as _, absolute_path as _, compose_text as _, load as _,
};
use skep_daemon::check::{MachineCheck as _, MachineProblem as _, Severity as _, examine as _};
use skep_daemon::config::{ConfigError as _, DaemonFlags as _, load as _};
use skep_daemon::data_dir::{
    Flock as _, FlockArg as _, Lock as _, SWARM_FORMAT as _, SwarmFile as _, create_private_dir as _, lock as _,
    lock_holder as _, private_dir as _, read_swarm as _, replace as _, write_swarm as _,
};
use skep_daemon::lifecycle::{halt_node as _, main as _, only_address as _, purge_node as _};
use skep_daemon::options::DaemonOptions as _;
use skep_daemon::remote::proof as _;
use skep_daemon::remote::proof::{ALPN as _, connect as _};
use skep_daemon::{
    Allocator as _, KEEPER_WORD as _, SHIM_WORD as _, check as _, config as _, data_dir as _, lifecycle as _,
    options as _, remote as _, use_builtin_name_lookup as _,
};
use skep_dashboard::{Dashboard as _, SpecFormat as _, TokenCheck as _};
use skep_docker::build::rpc::{
    Rpc as _, RpcHandler as _, RpcHead as _, RpcInput as _, RpcOutput as _, Transport as _, serve as _,
};
use skep_docker::build::session::{
    AGENT_KEY as _, CHECK_AGENT as _, FORWARD_AGENT as _, OUTPUT_KEY as _, READ_FOLDER as _, READ_LOGIN as _,
    READ_SECRET as _, READ_UPLOAD as _, REPORT as _, UPLOAD_URL as _, WRITE_OUTPUT as _, folder_query as _,
};
use skep_docker::build::{
    BuildOutput as _, BuildReport as _, CANCELLED as _, ClientDockerfile as _, NativeBuild as _, PUSHED as _,
    StoredFiles as _, recorded_folder as _, rpc as _, send_files as _, session as _,
};
use skep_docker::model::swarm::node::{
    availability_word as _, clock_skew as _, node as _, role_word as _, state_word as _,
};
use skep_docker::model::swarm::object::object as _;
use skep_docker::model::swarm::service::{service as _, update_word as _};
use skep_docker::model::swarm::spec::{ports_with_mode as _, service_spec as _, spec_or_null as _};
use skep_docker::model::swarm::task::{
    DisplayedState as _, desired_word as _, displayed_state as _, state_word as _, task as _,
};
use skep_docker::model::swarm::{
    base64 as _, id_text as _, meta_id as _, node as _, number_or_null as _, object as _, or_null as _, service as _,
    spec as _, task as _, text_or_null as _, time as _, without_nulls as _,
};
use skep_docker::model::{
    AuthConfig as _, BindOptions as _, BuildCacheItem as _, CachesPruned as _, ConnectBody as _, ContainerBody as _,
    ContainerCommitted as _, ContainerCreated as _, ContainerInspect as _, ContainerSummary as _,
    ContainersPruned as _, DeletedItem as _, DeviceMapping as _, DiskUsage as _, Empty as _, EndpointAddresses as _,
    EndpointConfig as _, ErrorLine as _, EventMessage as _, ExecCreate as _, ExecCreated as _, ExecInspect as _,
    ExecStart as _, FileChange as _, HistoryItem as _, HostConfig as _, ImageSummary as _, ImagesPruned as _,
    InspectedState as _, Ipam as _, IpamConfig as _, LogConfig as _, MountRequest as _, NetworkCreate as _,
    NetworkCreated as _, NetworkResource as _, NetworkStats as _, NetworkingConfig as _, NetworksPruned as _,
    NodeDiskUsage as _, PathHeader as _, PortBinding as _, PortSummary as _, ProcessTable as _, ProgressLine as _,
    RestartPolicy as _, Stats as _, TextSet as _, ThrottleDevice as _, TmpfsOptions as _, Ulimit as _, Updated as _,
    Volume as _, VolumeCreate as _, VolumeDriver as _, VolumeList as _, VolumeOptions as _, VolumeUsage as _,
    VolumesPruned as _, Waited as _, WeightDevice as _, swarm as _,
};
use skep_docker::{
    ApiConfig as _, CallMetadata as _, ChannelSource as _, ClientStream as _, DaemonChannel as _, DaemonSettings as _,
    DockerApi as _, DockerSession as _, LimitedClient as _, ManagerAddress as _, NodeInfo as _, RestrictedClient as _,
    SwarmState as _, SwarmStatus as _, build as _, json as _, model as _,
};
use skep_edge::{
    AccessQuery as _, AccessRecord as _, AuthService as _, ChallengeAnswer as _, EDGE_WORD as _, Edge as _,
    EdgeConfig as _, EdgeCounters as _, EdgeError as _, EdgeRoute as _, LATENCY_BOUNDS as _, OpenRequests as _,
    PEER_NAME as _, PING_PATH as _, PeerTls as _, PemIdentity as _, PortRole as _, ProbeFailure as _, RouteCounts as _,
    SecretText as _, ServiceCounters as _, TaskProbe as _, Upstream as _, UpstreamTask as _, VersionCounts as _,
    VersionReport as _, check_identity as _, check_port as _, halt as _, kill as _, main as _,
};
use skep_engine::container::{
    BindSource as _, ChangeKind as _, ClusterNetworks as _, CommitRequest as _, ContainerConfig as _,
    ContainerDetails as _, ContainerError as _, ContainerState as _, Containers as _, ContainersConfig as _,
    ExecDetails as _, FoundFiles as _, HealthCheck as _, HealthResult as _, HealthState as _, HealthStatus as _,
    HealthTest as _, LogChoice as _, MountKind as _, MountPoint as _, NewContainer as _, PathStat as _,
    RemoveRequest as _, RestartPolicy as _, StopRequest as _, UpdateRequest as _, VolumeMount as _, WaitCondition as _,
    WaitedExit as _, WriteFilesOptions as _, dns_names as _, generated_name as _, halt as _, log_fields as _,
    log_target as _,
};
use skep_engine::event::{Event as _, EventKind as _, EventSubscription as _, Events as _, KEPT_EVENTS_MAX as _};
use skep_engine::image::changes::{ImageChangeError as _, apply as _};
use skep_engine::image::{
    DiskWatermarks as _, ImageDetails as _, ImageDiskUsage as _, ImageHistoryEntry as _, ImageUsage as _, Images as _,
    PruneFilter as _, RemovedImage as _, changes as _, conflict_text as _, has_labels as _,
};
use skep_engine::network::{
    LocalNetwork as _, NetworkRequest as _, Networks as _, NetworksError as _, NewNetwork as _, WantedSubnet as _,
    driver_name as _,
};
use skep_engine::registry::{
    CredentialError as _, CredentialStore as _, Credentials as _, LayerProgress as _, LayerState as _,
    PinnedImage as _, PullProgress as _, PullRequest as _, PulledImage as _, PushedImage as _, Registries as _,
    RegistryError as _, RegistrySettings as _, RemoteImage as _, RunningPull as _, SearchError as _,
    SettingsError as _, registry_name as _, use_builtin_name_lookup as _,
};
use skep_engine::volume::{
    ANONYMOUS as _, MoveMark as _, NewVolume as _, PLACEHOLDER as _, Volume as _, VolumeError as _, Volumes as _,
    filesystems as _,
};
use skep_engine::{container as _, event as _, image as _, network as _, registry as _, volume as _};
use skep_image::archive::{
    ArchiveLimits as _, ArchiveRefusal as _, Budget as _, MemberPath as _, components as _, keeps_xattr as _,
};
use skep_image::blobs::{
    BlobPeer as _, BlobSource as _, BlobStore as _, BlobUpload as _, DOCUMENT_BYTES_MAX as _, ImageParts as _,
    KeptBlobs as _, KeptBlobsQuestion as _, PartsError as _, SweptBlobs as _,
};
use skep_image::header::{DeviceHeader as _, MemberAttributes as _, MemberKind as _, TarMember as _};
use skep_image::layer::compression::{Compression as _, peek as _};
use skep_image::layer::stream::{CountingReader as _, LimitedReader as _};
use skep_image::layer::tar_reader::{ContentError as _, MemberContent as _, TarReader as _};
use skep_image::layer::{compression as _, stream as _, tar_reader as _};
use skep_image::oci::{
    CONFIG_TYPES as _, Descriptor as _, Document as _, INDEX_TYPES as _, InvalidPlatform as _, MANIFEST_TYPES as _,
    OciIndex as _, OciManifest as _, Platform as _,
};
use skep_image::registry::{
    CredentialError as _, CredentialStore as _, Credentials as _, FoundRepository as _, LayerProgress as _,
    LayerState as _, PinnedImage as _, PullListener as _, PullProgress as _, PullRequest as _, PulledImage as _,
    PushedImage as _, Registries as _, RegistryError as _, RegistryPin as _, RegistrySettings as _, RemoteImage as _,
    RunningPull as _, SearchError as _, SettingsError as _, WebFile as _, registry_name as _, split_search_term as _,
    use_builtin_name_lookup as _,
};
use skep_image::{
    ArchiveRefusal as _, Digest as _, DiskWatermarks as _, DraftImage as _, HeldLayer as _, HistoryEntry as _,
    Image as _, ImageConfig as _, ImageDiskUsage as _, ImageError as _, ImageHealthCheck as _, ImageStore as _,
    ImageUsage as _, IncomingImage as _, IncomingLayer as _, InvalidDigest as _, LayerFiles as _, LoadedImages as _,
    NewLayer as _, OutgoingImage as _, OutgoingLayer as _, OwnImage as _, PackedLayer as _, Reclaimable as _,
    RemovedImage as _, RemovedImages as _, StoredImage as _, archive as _, blobs as _, header as _, layer as _,
    oci as _, parse_reference as _, printable as _, registry as _, unix_seconds as _,
};
use skep_image_reference::{ImageReference as _, InvalidReference as _, is_digest as _, is_hex as _};
use skep_manager::access::attachment::attachment as _;
use skep_manager::access::error::AccessError as _;
use skep_manager::access::images::{CopyLimits as _, permit as _, sources as _};
use skep_manager::access::rules::{OwnTask as _, denies_privileges as _, file_changes as _, target as _};
use skep_manager::access::secret_import::{PERMIT_LABEL as _, changes as _};
use skep_manager::access::service::AccessService as _;
use skep_manager::access::{
    AccessError as _, AccessService as _, attachment as _, error as _, images as _, rules as _, secret_import as _,
    service as _,
};
use skep_manager::allocator::port::{DYNAMIC as _, PortsExhausted as _, assign as _};
use skep_manager::allocator::{
    AllocatorPass as _, FULL_SCAN_EVERY as _, PortPlan as _, RETRY_AFTER as _, TOPICS as _, plan as _, port as _,
    run as _, services_without_ports as _,
};
use skep_manager::api::changes::{login_change as _, plan_version as _};
use skep_manager::api::error::ApiError as _;
use skep_manager::api::guard::ApiTokens as _;
use skep_manager::api::images::choice::{ImageCandidate as _, choose as _, is_from_registry as _, stored as _};
use skep_manager::api::images::records::{
    COPIES as _, all as _, checked as _, copies_wanted as _, edit as _, hostname as _, is_live as _, is_stored as _,
    live_holders as _, lost_image as _, pinned as _, places as _, put as _, removal as _, remove as _, selected as _,
    set_holders as _, used_by as _,
};
use skep_manager::api::images::usage::{GRACE as _, garbage as _, keys_in as _, keys_of as _, users as _};
use skep_manager::api::images::{ClusterImageError as _, ImageService as _, choice as _, records as _, usage as _};
use skep_manager::api::lookup::{LookupError as _, node as _, not_found as _, object as _, service as _, task as _};
use skep_manager::api::network::{ConnectionProblem as _, resolve as _};
use skep_manager::api::node_progress::{MOVES_SHOWN_MAX as _, node_progress as _};
use skep_manager::api::rollout::{
    RolloutError as _, abort as _, history as _, next_step as _, pause as _, resume as _, rollback as _,
    scale_in_pause as _,
};
use skep_manager::api::service::control::{
    ControlService as _, LogSelection as _, PeerStatus as _, ReadLogs as _, ReplyStream as _,
};
use skep_manager::api::service::{
    ControlService as _, LogSelection as _, PeerStatus as _, ReadLogs as _, ReplyStream as _, control as _,
};
use skep_manager::api::service_progress::{
    JobCount as _, SLOTS_SHOWN_MAX as _, ServiceTally as _, TaskCount as _, count_tasks as _, placement_reason as _,
    service_progress as _, tally_services as _, warnings as _,
};
use skep_manager::api::single_writer::{check_removal as _, count_single_writers as _, wait_reason as _};
use skep_manager::api::stack::advance::{StackAdvance as _, abandoned as _, advance as _, give_up as _};
use skep_manager::api::stack::deploy::{deploy as _, remove as _, service_problem as _};
use skep_manager::api::stack::progress::{pause_after_check as _, stack_progress as _};
use skep_manager::api::stack::rollback::rollback as _;
use skep_manager::api::stack::run::run as _;
use skep_manager::api::stack::{
    StackTransaction as _, advance as _, deploy as _, progress as _, rollback as _, run as _,
};
use skep_manager::api::tokens::{TokenOptions as _, with_secret as _};
use skep_manager::api::validate::{Invalid as _, hostnames as _, node as _, service as _};
use skep_manager::api::volumes::{MoveError as _, VolumeService as _, run as _};
use skep_manager::api::{
    ApiError as _, ControlService as _, LogSelection as _, PeerStatus as _, ReadLogs as _, ReplyStream as _,
    changes as _, error as _, guard as _, images as _, lookup as _, network as _, node_progress as _, rollout as _,
    service as _, service_progress as _, single_writer as _, stack as _, tokens as _, validate as _, volumes as _,
};
use skep_manager::autoscaler::{Autoscaler as _, PERIOD as _, ScalePlan as _, run as _};
use skep_manager::balance::{
    MOVES_MAX as _, Move as _, awaits_result as _, begin as _, moves as _, moves_at_once as _, obstacle as _,
    unfinished as _,
};
use skep_manager::ca::api_certificate::{API_NAME as _, issue as _};
use skep_manager::ca::certificate::{
    CA_NAME as _, ROOT_LIFE as _, Root as _, Subject as _, cross_sign as _, sign_for_key as _, sign_request as _,
    sign_root as _,
};
use skep_manager::ca::error::CaError as _;
use skep_manager::ca::root::{check as _, name_of as _};
use skep_manager::ca::rotation::{
    RENEWAL_TIME_MAX as _, RENEWALS_MAX as _, RotationGoal as _, RotationNode as _, RotationPlan as _, finished as _,
    left_behind as _, plan as _, rotation_nodes as _,
};
use skep_manager::ca::run::rotation::run as _;
use skep_manager::ca::run::{
    ClusterOptions as _, InitialCluster as _, NodeIdentity as _, generate_manager as _, generate_root as _,
    generate_token as _, renew_own_certificate as _, rotation as _,
};
use skep_manager::ca::service::CaService as _;
use skep_manager::ca::token::{AcceptedToken as _, check_token as _, digest as _, return_use as _, trust_digest as _};
use skep_manager::ca::{
    CaError as _, CaService as _, ClusterOptions as _, InitialCluster as _, NodeIdentity as _, Subject as _,
    api_certificate as _, certificate as _, error as _, generate_manager as _, renew_own_certificate as _, root as _,
    rotation as _, run as _, service as _, sign_request as _, token as _,
};
use skep_manager::caller::{
    Caller as _, CallerError as _, CertifiedNode as _, ForwardedBy as _, MANAGER_OU as _, PeerAddress as _,
    key_of as _, validity as _,
};
use skep_manager::dispatcher::absence::ended_tasks as _;
use skep_manager::dispatcher::admission::{StreamAdmission as _, admit as _, leader_address as _, redirect as _};
use skep_manager::dispatcher::assignments::{PAGE_BYTES_MAX as _, PAGE_TASKS_MAX as _, SentAssignments as _};
use skep_manager::dispatcher::batch::{
    BATCH_BYTES_MAX as _, BATCH_MAX as _, Batch as _, PendingWrite as _, ProposalOutcome as _, ReportId as _,
};
use skep_manager::dispatcher::clock_lag::ClockLag as _;
use skep_manager::dispatcher::clock_skew::{ClockSkew as _, SkewReport as _};
use skep_manager::dispatcher::error::DispatchError as _;
use skep_manager::dispatcher::fence::{FenceTimers as _, tasks_of_leaving_node as _};
use skep_manager::dispatcher::heartbeat::{
    Deadlines as _, HeartbeatSettings as _, grace as _, jittered_period as _, return_grace as _, scaled_period as _,
    seconds as _,
};
use skep_manager::dispatcher::intake::{
    AgentHello as _, ShortenedTexts as _, read_credentials as _, read_description as _, read_hello as _,
    read_report as _,
};
use skep_manager::dispatcher::networks::SentNetworks as _;
use skep_manager::dispatcher::node_monitor::{
    MonitorEffect as _, NodeMonitor as _, SessionEnd as _, SessionEvent as _,
};
use skep_manager::dispatcher::rate_limiter::{RateLimiter as _, price as _};
use skep_manager::dispatcher::registry::{SessionHandle as _, SessionRegistry as _, end_session_because as _};
use skep_manager::dispatcher::run::TOPICS as _;
use skep_manager::dispatcher::service::Dispatcher as _;
use skep_manager::dispatcher::session::{NodeSession as _, SessionEffect as _, say as _};
use skep_manager::dispatcher::session_queue::{SessionAction as _, SessionQueue as _, with_timestamps as _};
use skep_manager::dispatcher::settings::{SessionSettings as _, TrustedRoots as _};
use skep_manager::dispatcher::{
    DispatchError as _, Dispatcher as _, absence as _, admission as _, assignments as _, batch as _, clock_lag as _,
    clock_skew as _, error as _, fence as _, heartbeat as _, intake as _, networks as _, node_monitor as _,
    rate_limiter as _, registry as _, run as _, service as _, session as _, session_queue as _, settings as _,
};
use skep_manager::feature::{
    API_RIGHTS as _, IncompatibleLevels as _, LOCAL_DATA as _, ManagerLevels as _, NEWEST as _, OBJECTS as _,
    OLDEST as _, UnsupportedLevel as _, WORKLOADS as _, check_level as _, check_peer as _,
};
use skep_manager::forward::body::{
    AttemptBody as _, ReplayBody as _, ResponseRelay as _, Superseded as _, WhileLeading as _,
};
use skep_manager::forward::client::{LeaderConnection as _, LeaderConnections as _, SendOutcome as _};
use skep_manager::forward::error::ForwardError as _;
use skep_manager::forward::headers::{CALLER as _, NOT_LEADING as _, RequestOrigin as _, declined as _};
use skep_manager::forward::policy::{
    CallRoute as _, LeaderTarget as _, allows_stale_read as _, check_caller as _, is_read_only as _, is_small as _,
    needs_leader as _, needs_linearizable_read as _, route as _,
};
use skep_manager::forward::quorum::{LEFT_BEHIND as _, QuorumStatus as _};
use skep_manager::forward::service::limiter::{RequestLimiter as _, RequestPermit as _};
use skep_manager::forward::service::{Forward as _, ForwardContext as _, LocalCalls as _, limiter as _};
use skep_manager::forward::{
    Forward as _, ForwardContext as _, ForwardError as _, LocalCalls as _, body as _, client as _, error as _,
    headers as _, policy as _, quorum as _, service as _,
};
use skep_manager::group::{
    ChangeError as _, Group as _, Leadership as _, MemberChange as _, MemberView as _, Predecessor as _,
    QuorumLoss as _, Reachability as _, quorum as _,
};
use skep_manager::leader::run::{LeaderContext as _, lead as _};
use skep_manager::leader::{LeaderContext as _, lead as _, run as _};
use skep_manager::limits::{
    ALIASES_MAX as _, ALLOWANCE as _, ANONYMOUS_CALLS_FREE as _, ANONYMOUS_CONNECTIONS_MAX as _,
    ANONYMOUS_IDLE_MAX as _, ANONYMOUS_LIFE_MAX as _, ANONYMOUS_PAUSE as _, ANONYMOUS_STREAMS_MAX as _,
    ANONYMOUS_WINDOW as _, API_TOKENS_MAX as _, ATTACHMENT_NAMES_BYTES_MAX as _, ATTACHMENT_NAMES_MAX as _,
    ATTACHMENT_PRICE as _, ATTACHMENT_TEXT_LEN_MAX as _, ATTACHMENTS_MAX as _, AUDIT_REPORT_RECORDS_MAX as _,
    BACKUP_TIME_MAX as _, BACKUPS_MAX as _, CALL_WINDOW as _, CLAIM_MANAGERS_MAX as _, CONNECTION_WINDOW as _,
    CONNECTIONS_PER_NODE_MAX as _, CONSTRAINT_VALUES_MAX as _, DISKS_MAX as _, DNS_NAME_LEN_MAX as _,
    ENGINE_LABELS_BYTES_MAX as _, ENTRY_BYTES_MAX as _, ENTRY_PRICE as _, FILES_RESERVED as _,
    FORWARD_CONNECTIONS_MAX as _, FORWARDED_CALLS_MAX as _, HANDSHAKE_BYTES_MAX as _, HANDSHAKE_DELAY_MAX as _,
    HANDSHAKE_PRICE as _, HANDSHAKE_TIME_MAX as _, HANDSHAKES_MAX as _, HEADERS_BYTES_MAX as _, HELLO_TIME_MAX as _,
    HOOKS_MAX as _, IMAGE_BLOBS_MAX as _, IMAGE_COPIES_MAX as _, IMAGE_COPIES_PER_NODE_MAX as _,
    IMAGE_COPY_TIME_MAX as _, IMAGE_REQUEST_PRICE as _, IMAGE_SEARCH_MAX as _, IMAGE_SOURCES_MAX as _,
    JOIN_BYTES_MAX as _, JOIN_TIME_MAX as _, KIB_PRICE as _, LOG_MESSAGE_BYTES_MAX as _, LOG_READERS_MAX as _,
    LOG_SUBSCRIPTIONS_MAX as _, LOGIN_BYTES_MAX as _, MANAGERS_NAMED_MAX as _, MESSAGE_PRICE as _, MOUNTS_MAX as _,
    NAME_BYTES_MAX as _, NETWORK_REPORT_BYTES_MAX as _, NETWORK_REPORT_TIME_MAX as _, NETWORKS_MAX as _,
    NODE_CONNECTIONS_MAX as _, NODE_LABELS_BYTES_MAX as _, OBJECTS_BYTES_MAX as _, PEM_LEN_MAX as _,
    PLACEMENT_MAX as _, RAFT_MESSAGE_BYTES_MAX as _, REASON_BYTES_MAX as _, RECEIVED_SNAPSHOTS_MAX as _,
    REFUSAL_PRICE as _, REQUEST_BYTES_MAX as _, RESTART_ATTEMPTS_MAX as _, SERVICE_NETWORKS_MAX as _,
    SERVICE_PORTS_MAX as _, SERVICE_TEXT_BYTES_MAX as _, SIGNING_REQUEST_BYTES_MAX as _, STACK_PARTS_MAX as _,
    STREAMS_MAX as _, TASK_PRICE as _, TOKEN_LIFE_MAX as _, TOKEN_STREAMS_MAX as _, TOKEN_USES_MAX as _,
    TUNNEL_ACCEPT_TIME_MAX as _, TUNNEL_MESSAGE_BYTES_MAX as _, TUNNELS_MAX as _, VOLUME_REPORT_PRICE as _,
    VOLUME_SLOTS_MAX as _, WAITING_NODES_SHOWN_MAX as _, WORKER_REQUESTS_MAX as _, WORKER_REQUESTS_PER_NODE_MAX as _,
};
use skep_manager::logs::broker::{LogBroker as _, SubscriptionId as _};
use skep_manager::logs::error::LogError as _;
use skep_manager::logs::progress::{
    NextSubscriptions as _, PlannedSubscription as _, ReadProgress as _, is_up as _, missing_message as _,
    reconnected_message as _, unfinished as _,
};
use skep_manager::logs::{
    LogBroker as _, LogError as _, broker as _, error as _, progress as _, run as _, service as _,
};
use skep_manager::membership::error::MembershipError as _;
use skep_manager::membership::feature_level::next_level as _;
use skep_manager::membership::former_managers::{CallSchedule as _, EpochRelation as _};
use skep_manager::membership::plan::{MembershipPlan as _, MembershipStep as _, plan as _};
use skep_manager::membership::record::{demotion_change as _, join_change as _, raft_membership as _};
use skep_manager::membership::recovery::{force_new_cluster as _, restore_backup as _};
use skep_manager::membership::run::feature_level::run as _;
use skep_manager::membership::run::former_managers::{Probe as _, run as _};
use skep_manager::membership::run::{
    feature_level as _, former_managers as _, remove_unconnected_nodes as _, run as _,
};
use skep_manager::membership::service::MembershipService as _;
use skep_manager::membership::unconnected::UnconnectedNodes as _;
use skep_manager::membership::{
    MembershipError as _, MembershipService as _, error as _, feature_level as _, former_managers as _, plan as _,
    record as _, recovery as _, run as _, service as _, unconnected as _,
};
use skep_manager::net::client::Dialer as _;
use skep_manager::net::connection_permit::{ConnectionPermit as _, SharedConnectionTable as _};
use skep_manager::net::connection_table::{ConnectionLimits as _, ConnectionTable as _, network as _};
use skep_manager::net::error::{DialError as _, NetError as _};
use skep_manager::net::handshake_limit::HandshakeLimit as _;
use skep_manager::net::meter::Metered as _;
use skep_manager::net::run::{Listener as _, RequestHandler as _};
use skep_manager::net::tls::{
    TlsSlot as _, client_config as _, server_config as _, verify_chain as _, verify_chain_as as _,
};
use skep_manager::net::{
    DialError as _, Dialer as _, Listener as _, NetError as _, RequestHandler as _, TlsSlot as _, client as _,
    client_config as _, connection_permit as _, connection_table as _, error as _, handshake_limit as _, meter as _,
    run as _, server_config as _, tls as _, verify_chain as _, verify_chain_as as _,
};
use skep_manager::orchestrator::{
    CHANGES_MAX as _, COOLDOWN_FACTOR as _, COOLDOWN_FROM as _, COOLDOWN_MAX as _, FULL_SCAN_EVERY as _,
    ORPHANED_AFTER as _, PLACEMENT_TIME_MAX as _, PROPOSED_MAX as _, PlannedService as _, Planner as _,
    PlanningRound as _, REASONS_MAX as _, RETRY_AFTER as _, STOP_MARGIN as _, TOPICS as _, TaskPlan as _,
    TransactionBatch as _, plan as _, plan_nodes as _, run as _,
};
use skep_manager::proof::{Claim as _, attach as _, attached as _, proof as _};
use skep_manager::raft::run::{Raft as _, RaftHandle as _, RaftHome as _, RaftOptions as _, RaftStatus as _};
use skep_manager::raft::{
    PeerConfig as _, Raft as _, RaftError as _, RaftHandle as _, RaftHome as _, RaftOptions as _, RaftService as _,
    RaftStatus as _, RecoveredState as _, StartMode as _, archive_dir as _, has_archive as _, is_sealed as _,
    restore_archive as _, run as _, set_key_sealed as _, sibling_dirs as _,
};
use skep_manager::rate_limit::RateLimit as _;
use skep_manager::run::config::{ClusterSummary as _, ManagerConfig as _, NewCluster as _};
use skep_manager::run::error::ManagerError as _;
use skep_manager::run::manager::Manager as _;
use skep_manager::run::server::{ManagerServer as _, ServerContext as _};
use skep_manager::run::{
    ClusterSummary as _, LocalApi as _, Manager as _, ManagerConfig as _, ManagerError as _, ManagerServer as _,
    NewCluster as _, RestoreConfig as _, ServerContext as _, config as _, error as _, manager as _, server as _,
};
use skep_manager::scheduler::{
    FULL_SCAN_EVERY as _, PLACED_MAX as _, RETRY_AFTER as _, SchedulePass as _, SchedulePlan as _, Scheduler as _,
    TOPICS as _, plan as _, run as _,
};
use skep_manager::store::backup::{BackupError as _, BackupReader as _};
use skep_manager::store::change::{Change as _, ObservedStatus as _, TaskPlacement as _, Transaction as _};
use skep_manager::store::changed_objects::{ChangedObjects as _, Topics as _};
use skep_manager::store::codec::{
    append_encoded as _, decode as _, encode as _, has_messages as _, read_messages as _,
};
use skep_manager::store::error::{FULL_DISK_RETRY as _, NetworkRefusal as _, ProposeError as _, Refusal as _};
use skep_manager::store::leader_state::{
    LeaderState as _, NodeCredentials as _, RotationProgress as _, WaitingGroup as _,
};
use skep_manager::store::run::{
    ChangedTasks as _, EpochClaim as _, OutdatedRoot as _, Proposal as _, SnapshotReader as _, SnapshotReplaced as _,
    Store as _, Subscription as _, TransactionResult as _, Watch as _,
};
use skep_manager::store::state::State as _;
use skep_manager::store::{
    BackupError as _, BackupReader as _, Change as _, ChangeLog as _, ChangedObjects as _, ChangedTasks as _,
    ClusterLoad as _, DataNeed as _, DataNeeds as _, DataView as _, EpochClaim as _, FULL_DISK_RETRY as _,
    FileError as _, JobIndex as _, KeptVolumeIndex as _, LeaderState as _, MeasuredLoad as _, NetworkIndex as _,
    NetworkMember as _, NetworkRefusal as _, NodeCapacity as _, NodeCredentials as _, NodeUsage as _,
    ObservedStatus as _, OutdatedRoot as _, Proposal as _, ProposeError as _, ReadGuard as _, Refusal as _,
    ResolvedAffinity as _, ResolvedFiles as _, RetiredReason as _, RotationProgress as _, SharedSetting as _,
    SnapshotReader as _, SnapshotReplaced as _, State as _, StateBuildError as _, StateBuilder as _, Store as _,
    Subscription as _, TaskPlacement as _, Topics as _, Transaction as _, TransactionResult as _, UsageAnswers as _,
    UsageRound as _, VolumeBinding as _, VolumeUser as _, WaitingGroup as _, Watch as _, backup as _, change as _,
    changed_objects as _, codec as _, error as _, is_ready as _, is_tied_to_data as _, leader_state as _,
    prefers_last_node as _, run as _, state as _,
};
use skep_manager::sys::{
    Clock as _, Consensus as _, PlanningClock as _, StepTimer as _, now as _, random_bits as _, random_id as _,
    random_key as _, seed as _, thread_time as _,
};
use skep_manager::{
    ApiTokens as _, ClusterSummary as _, LocalApi as _, Manager as _, ManagerConfig as _, ManagerError as _,
    NewCluster as _, NodeIdentity as _, access as _, allocator as _, api as _, autoscaler as _, balance as _, ca as _,
    caller as _, dispatcher as _, feature as _, forward as _, group as _, leader as _, limits as _, logs as _,
    membership as _, net as _, orchestrator as _, proof as _, raft as _, rate_limit as _, run as _, scheduler as _,
    status as _, store as _, sys as _,
};
use skep_network::dns::{
    DNS_ADDRESS as _, DnsError as _, DnsListener as _, DnsNetwork as _, DnsSockets as _, DnsView as _, NameRecord as _,
    NameScope as _, NameServer as _, QueryTransport as _, RecordKeeper as _, Records as _, Resolution as _,
    ServerParts as _, Upstreams as _, full_names_on as _, listed_servers as _, resolve as _, with_scopes as _,
};
use skep_network::mesh::{
    Balancer as _, DEFAULT_PORT as _, HostPort as _, INGRESS_VNI as _, IngressNetwork as _, IngressPort as _,
    KernelFeatures as _, LocalPeer as _, Mesh as _, MeshError as _, MeshMember as _, MeshPart as _, MeshRepair as _,
    MeshReport as _, Overlay as _, OverlayEndpoint as _, Peer as _, PeerPath as _, PortSample as _,
};
use skep_network::{
    DEFAULT_NETWORK as _, Endpoint as _, EndpointSpec as _, GATEWAY_NETWORK as _, Lease as _, MachineNetwork as _,
    MacvlanMode as _, NameLink as _, Network as _, NetworkConfig as _, NetworkDriver as _, NetworkError as _,
    NetworkSettings as _, NetworkSpec as _, Protocol as _, PublishedPort as _, Subnet as _, SubnetPool as _, dns as _,
    hardware_address as _, mesh as _, needs_gateway as _, overlap as _, parse_bridge_address as _, port_address as _,
    switch_on_loopback as _,
};
use skep_proto::certificate::{
    CertifiedNode as _, InvalidNodeCertificate as _, MANAGER_OU as _, WORKER_OU as _, key_of as _, role_of_ou as _,
    role_ou as _, validity as _,
};
use skep_proto::chain::{ErrorChain as _, chain as _};
use skep_proto::convert::{ConvertError as _, moment as _, object_kind as _, raft_timing as _, required as _};
use skep_proto::derived::{DERIVED_OFFSET as _, DerivedFields as _, field_content as _};
use skep_proto::disk::{allocate as _, create_private_dir as _, replace as _, sync_parent as _, wipe as _};
use skep_proto::merge::{Merge as _, Merged as _};
use skep_proto::model::api_token::{ApiToken as _, BearerToken as _, BearerTokenError as _};
use skep_proto::model::attempt::{ATTEMPT_LEN as _, JoinAttempt as _};
use skep_proto::model::autoscale::{
    Autoscale as _, MetricTarget as _, QUIET_DEFAULT as _, ScaleEvent as _, millis_text as _, parse_millis as _,
};
use skep_proto::model::cluster::{
    BACKDATE as _, Cluster as _, ClusterEpoch as _, ClusterSpec as _, DAEMON_GRACE_DEFAULT as _, FeatureLevel as _,
    PAST_ROOTS_MAX as _, RaftTiming as _, Rotation as _, SnapshotSettings as _,
};
use skep_proto::model::constraint::{
    Constraint as _, ConstraintError as _, NodeClass as _, Operand as _, label_of as _,
};
use skep_proto::model::container::{
    CONTAINER_PREFIX as _, CgroupSettings as _, ContainerSpec as _, Device as _, HealthCheck as _, HealthTest as _,
    Hook as _, LogDriver as _, PRE_START_STEPS_MAX as _, PreStartStep as _, Privileges as _, STOP_GRACE_DEFAULT as _,
    UNCONFINED as _, Ulimit as _,
};
use skep_proto::model::danger::{DangerousOption as _, DeniedOptions as _, reaches_the_node as _};
use skep_proto::model::data::{
    DATA_BYTES_MAX as _, DataKind as _, DataMount as _, NodeData as _, VolumeStorage as _, is_path as _,
    is_shared_filesystem as _, is_system_path as _, source_text as _, volume_storage as _,
};
use skep_proto::model::disconnect::{
    CLOCK_ERROR_PERCENT_MAX as _, KILL_TIME as _, OnDisconnect as _, STOP_AFTER_MAX as _, STOP_AFTER_MIN as _,
    WATCHDOG_DELAY as _,
};
use skep_proto::model::file::{FILE_MODE_DEFAULT as _, FileReference as _, OnChange as _};
use skep_proto::model::file_template::{
    EXPANDED_BYTES_MAX as _, FileTemplateError as _, TemplateInputs as _, expand_file as _,
};
use skep_proto::model::grant::{GRANTS_MAX as _, Grant as _, GrantError as _, make_room as _};
use skep_proto::model::id::{ID_TEXT_LEN as _, ParseIdError as _, prefix_range as _, to_text as _};
use skep_proto::model::image::{ImageContent as _, digest_in as _, is_of_stack as _};
use skep_proto::model::ineffective::IneffectiveSetting as _;
use skep_proto::model::job::{
    ACTIVE_RUNS_MAX as _, ConcurrencyPolicy as _, JOB_HISTORY_DEFAULT as _, JOB_HISTORY_MAX as _, JobRun as _,
    JobSettings as _, JobStatus as _, RunCause as _, RunState as _,
};
use skep_proto::model::lock::{
    Autolock as _, KeyId as _, KeyIdError as _, UNLOCK_KEY_LEN as _, UNLOCK_PREFIX as _, UnlockKey as _,
    UnlockKeyError as _,
};
use skep_proto::model::login::{RegistryLogin as _, RegistryLogins as _};
use skep_proto::model::moment::{Moment as _, Seed as _, millis as _};
use skep_proto::model::mount::{
    BindOptions as _, Mount as _, MountKind as _, PROPAGATIONS as _, TmpfsOptions as _, VolumeOptions as _,
    clean_path as _,
};
use skep_proto::model::name::{NAME_LEN_MAX as _, NameError as _, ServiceName as _};
use skep_proto::model::network::{
    AttachedContainer as _, EndpointMode as _, INGRESS_NAME as _, INGRESS_VNI as _, NODE_SUBNETS as _,
    NetworkAddress as _, NetworkAttachment as _, NetworkContent as _, NetworkProblem as _, OPTION_ENCRYPTED as _,
    OPTION_MTU as _, USED_RANGES_MAX as _, has_host_network as _, is_usable_range as _, network_container as _,
    overlays as _,
};
use skep_proto::model::node::{
    Availability as _, KeptVolumes as _, KeyFingerprint as _, ManagerStatus as _, NODE_LEFT as _, Node as _,
    NodeDescription as _, NodeRole as _, NodeSpec as _, NodeState as _, NodeStatus as _, Platform as _,
};
use skep_proto::model::object::{
    CONFIG_BYTES_MAX as _, ContentVersions as _, FileContent as _, OBJECT_LABELS_BYTES_MAX as _,
    OBJECT_NAME_LEN_MAX as _, Object as _, ObjectContent as _, ObjectError as _, ObjectKind as _, ObjectSpec as _,
    SECRET_BYTES_MAX as _, TEMPLATE_DRIVER as _, check_labels as _,
};
use skep_proto::model::placement::{
    Affinity as _, GenericResource as _, MoveStatus as _, Placement as _, PlacementStatus as _, PlatformError as _,
    Strategy as _, VolumeNode as _,
};
use skep_proto::model::rights::{
    API_SOCKET_LABEL as _, Allowance as _, ApiRights as _, ApiRole as _, PEER_HEADER as _, RightsError as _,
    TASK_HEADER as _, USER_HEADER as _,
};
use skep_proto::model::rollout::{
    BACKOFF_RESET_AFTER as _, DEADLINE_DEFAULT as _, FailureAction as _, FailureRatio as _,
    RESTART_MAX_DELAY_DEFAULT as _, Rollback as _, SlotFailures as _, SpecHistory as _, SpecOutcome as _,
    SpecRecord as _,
};
use skep_proto::model::schedule::{Cron as _, MissedRuns as _, Schedule as _, ScheduleError as _, Zone as _};
use skep_proto::model::service::{
    Freshness as _, Revision as _, Service as _, TaskFailure as _, UpdateState as _, UpdateStatus as _,
};
use skep_proto::model::spec::{
    ContainerSpec as _, MONITOR_DEFAULT as _, MinAvailable as _, Mode as _, PortConfig as _, Protocol as _,
    PublishMode as _, RESTART_DELAY_DEFAULT as _, Resources as _, RestartCondition as _, RestartPolicy as _,
    STOP_GRACE_DEFAULT as _, ServiceSpec as _, SharedTaskSpec as _, TaskSpec as _, UpdateConfig as _,
};
use skep_proto::model::stack::{
    HISTORY_BYTES_MAX as _, IMAGE_LABEL as _, NAMESPACE_LABEL as _, PRE_START_LABEL as _, REVISIONS_MAX as _,
    StackContent as _, find_cycle as _, is_same_image_name as _, stack_of as _,
};
use skep_proto::model::subnet::{
    DATA_PATH_PORT_DEFAULT as _, OverlaySettings as _, POOLS_MAX as _, SUBNET_BITS_DEFAULT as _, Subnet as _,
    free_ipv6 as _, overlap as _,
};
use skep_proto::model::task::{DesiredState as _, Slot as _, Task as _, TaskState as _, TaskStatus as _};
use skep_proto::model::template::{Piece as _, Placeholder as _, TaskValues as _, TemplateError as _, pieces as _};
use skep_proto::model::text::{ENGINE_LABELS_BYTES_MAX as _, NAME_BYTES_MAX as _, REASON_BYTES_MAX as _, shorten as _};
use skep_proto::model::time::{ClockOffset as _, SteadyTime as _, clock_offset as _};
use skep_proto::model::token::{
    DIGEST_TEXT_LEN as _, JoinToken as _, RootDigest as _, TOKEN_PREFIX as _, TokenError as _, TokenSecret as _,
    TokenText as _, is_same_secret as _,
};
use skep_proto::model::volume_move::{MovePhase as _, VolumeMove as _};
use skep_proto::model::{
    API_SOCKET_LABEL as _, ATTEMPT_LEN as _, Affinity as _, Allowance as _, ApiRights as _, ApiRole as _,
    ApiToken as _, ApiTokenId as _, AttachedContainer as _, Autolock as _, Autoscale as _, Availability as _,
    BACKDATE as _, BearerToken as _, Cluster as _, ClusterEpoch as _, ClusterId as _, ClusterSpec as _,
    ConcurrencyPolicy as _, Constraint as _, ConstraintError as _, ContainerSpec as _, Cron as _, DataKind as _,
    DataMount as _, DesiredState as _, EndpointMode as _, FailureAction as _, FailureRatio as _, FeatureLevel as _,
    FileContent as _, FileReference as _, Freshness as _, GenericResource as _, Grant as _, GrantError as _,
    HealthCheck as _, HealthTest as _, Hook as _, JOB_HISTORY_MAX as _, JobRun as _, JobSettings as _, JobStatus as _,
    JoinAttempt as _, JoinToken as _, KeptVolumes as _, KeyFingerprint as _, KeyId as _, KeyIdError as _,
    ManagerStatus as _, Meta as _, MetricTarget as _, MinAvailable as _, MissedRuns as _, Mode as _, Moment as _,
    Mount as _, MountKind as _, MovePhase as _, MoveStatus as _, NODE_LEFT as _, NameError as _, NetworkAddress as _,
    NetworkAttachment as _, NetworkContent as _, NetworkProblem as _, Node as _, NodeClass as _, NodeData as _,
    NodeDescription as _, NodeId as _, NodeRole as _, NodeSpec as _, NodeState as _, NodeStatus as _, Object as _,
    ObjectContent as _, ObjectError as _, ObjectId as _, ObjectKind as _, ObjectSpec as _, OnChange as _,
    OnDisconnect as _, Operand as _, OverlaySettings as _, PAST_ROOTS_MAX as _, ParseIdError as _, Placement as _,
    PlacementStatus as _, Platform as _, PortConfig as _, PreStartStep as _, Protocol as _, PublishMode as _,
    RaftTiming as _, RegistryLogin as _, RegistryLogins as _, Resources as _, RestartCondition as _,
    RestartPolicy as _, Revision as _, Rollback as _, RootDigest as _, Rotation as _, RunCause as _, RunState as _,
    ScaleEvent as _, Schedule as _, ScheduleError as _, Seed as _, Service as _, ServiceId as _, ServiceName as _,
    ServiceSpec as _, SessionId as _, SharedTaskSpec as _, Slot as _, SlotFailures as _, SnapshotSettings as _,
    SpecHistory as _, SpecOutcome as _, SpecRecord as _, SteadyTime as _, Strategy as _, Subnet as _, Task as _,
    TaskFailure as _, TaskId as _, TaskSpec as _, TaskState as _, TaskStatus as _, TokenError as _, TokenSecret as _,
    TokenText as _, UnlockKey as _, UnlockKeyError as _, UpdateConfig as _, UpdateState as _, UpdateStatus as _,
    VolumeMove as _, VolumeMoveId as _, VolumeNode as _, Zone as _, api_token as _, attempt as _, autoscale as _,
    cluster as _, constraint as _, container as _, danger as _, data as _, disconnect as _, file as _,
    file_template as _, grant as _, id as _, image as _, ineffective as _, job as _, label_of as _, lock as _,
    login as _, moment as _, mount as _, name as _, network as _, node as _, object as _, placement as _, rights as _,
    rollout as _, schedule as _, service as _, spec as _, stack as _, subnet as _, task as _, template as _, text as _,
    time as _, token as _, volume_move as _,
};
use skep_proto::pb::{DESCRIPTORS as _, PUBLIC_SERVICES as _};
use skep_proto::proof::{
    PROOF_HEADER as _, epoch_name as _, holder_name as _, is_signed as _, is_signed_by as _, proves as _,
    removed_manager_name as _, removed_name as _, verify_chain as _,
};
use skep_proto::reason::Reason as _;
use skep_proto::seal::{KEY_LEN as _, NONCE_LEN as _, NodeKey as _, open as _, seal as _, seal_parts as _};
use skep_proto::sys::{end_process as _, essential as _, essential_thread as _, time_zone as _};
use skep_proto::tls::{
    ALPN as _, TlsError as _, client_config as _, identity as _, nearest_valid_time as _, provider as _,
    renewal_config as _, root_store as _, verifier as _,
};
use skep_proto::trust_mismatch::{
    TrustMismatch as _, UntrustedManager as _, is_trust_mismatch as _, untrusted_manager as _,
};
use skep_proto::verdict::service::{
    ending as _, failed_task as _, is_stuck as _, is_undone as _, rollback_reason as _, verdict as _,
};
use skep_proto::verdict::stack::{
    deploy_verdict as _, first_unfinished as _, has_converged as _, service_line as _, verdict as _,
};
use skep_proto::verdict::{Verdict as _, service as _, stack as _};
use skep_proto::{
    certificate as _, chain as _, convert as _, derived as _, disk as _, merge as _, model as _, pb as _, proof as _,
    reason as _, seal as _, sys as _, tls as _, trust_mismatch as _, verdict as _,
};
use skep_runtime::bpf::instruction::Instruction as _;
use skep_runtime::bpf::{Instruction as _, instruction as _};
use skep_runtime::cgroup::check::{InvalidLimit as _, check_limits as _, missing_controller as _};
use skep_runtime::cgroup::controllers::{
    CPUSET_FILES as _, cpuset_inheritance as _, freeze as _, freeze_request_file as _, frozen_file as _,
    is_freeze_requested as _, is_frozen as _, oom_events_file as _, oom_kills as _,
};
use skep_runtime::cgroup::device_access::{
    DeviceAccess as _, add_settings as _, all_rules as _, own_rules_parent as _, parse_access as _, parse_rule as _,
    use_own_rules as _,
};
use skep_runtime::cgroup::devices::{
    ALL as _, ALLOWED as _, CREATE as _, DeviceRule as _, LIST_FILE as _, READ as _, WRITE as _, is_restricted as _,
    parent_rules as _,
};
use skep_runtime::cgroup::error::CgroupError as _;
use skep_runtime::cgroup::group::{
    ControlGroup as _, DEFAULT_PARENT as _, DeviceControl as _, Setting as _, SettingNeed as _, device_control as _,
    freezer as _, groups as _, nested_dir as _, parents as _,
};
use skep_runtime::cgroup::hidden::{HiddenHierarchy as _, hidden_hierarchies as _};
use skep_runtime::cgroup::hierarchy::{Hierarchy as _, Version as _, find_hierarchies as _};
use skep_runtime::cgroup::limits::{Limits as _, ReadFile as _, initial as _, replacement as _, unsupported as _};
use skep_runtime::cgroup::program::program as _;
use skep_runtime::cgroup::sys::{
    DeviceProgram as _, available_list as _, block_devices as _, children as _, create as _, end_all as _,
    ensure_mounted as _, ensure_parent as _, freeze as _, inodes as _, is_freeze_requested as _, join_file as _,
    kill_all as _, members as _, mounted as _, nested_group as _, oom_killed as _, open_dir as _, processes as _,
    remove as _, remove_parent as _, replace_limits as _, thaw as _, unsupported_limits as _,
};
use skep_runtime::cgroup::usage::add_group as _;
use skep_runtime::cgroup::{
    CgroupError as _, ControlGroup as _, DEFAULT_PARENT as _, DeviceAccess as _, DeviceControl as _,
    DeviceProgram as _, Hierarchy as _, InvalidLimit as _, Limits as _, Setting as _, SettingNeed as _, Version as _,
    available_list as _, block_devices as _, check as _, check_limits as _, children as _, controllers as _,
    create as _, device_access as _, device_control as _, devices as _, end_all as _, ensure_mounted as _,
    ensure_parent as _, error as _, find_hierarchies as _, freeze as _, freezer as _, group as _, groups as _,
    hidden as _, hierarchy as _, inodes as _, is_freeze_requested as _, join_file as _, kill_all as _, limits as _,
    members as _, missing_controller as _, mounted as _, nested_group as _, oom_killed as _, open_dir as _,
    parents as _, processes as _, program as _, remove as _, remove_parent as _, replace_limits as _, sys as _,
    thaw as _, unsupported_limits as _, usage as _,
};
use skep_runtime::container::command::{
    TERM as _, absolute as _, command as _, environment as _, merge_variables as _, workdir as _,
};
use skep_runtime::container::error::RuntimeError as _;
use skep_runtime::container::files::{
    has_name_server as _, hosts as _, inherited_hosts as _, inherited_resolv_conf as _, named_addresses as _,
    own_lines as _, resolv_conf as _, resolv_conf_with_fallback as _, resolv_conf_with_names as _,
    without_addresses as _,
};
use skep_runtime::container::processes::{
    ProcessFiles as _, interfaces as _, machine_cpu as _, machine_memory as _, process as _,
};
use skep_runtime::container::run::{Runtime as _, raise_open_files as _, read_logs as _, set_terminal_size as _};
use skep_runtime::container::signal::number as _;
use skep_runtime::container::sysctl::parameters as _;
use skep_runtime::container::{
    BlockLimit as _, BlockLimitKind as _, BlockUsage as _, Confinement as _, ContainerExit as _, ContainerId as _,
    ContainerInfo as _, ContainerSpec as _, ContainerStatus as _, Device as _, ExecSpec as _, InterfaceUsage as _,
    JsonAttributes as _, LogExtras as _, LogTarget as _, MachineCpu as _, Mount as _, MountAccess as _,
    MountSource as _, NamespaceMode as _, Namespaces as _, NetworkMode as _, OptionError as _, ProcessInfo as _,
    ProgramStreams as _, Propagation as _, Protocol as _, PublishedPort as _, Relabel as _, ResourceUsage as _,
    Resources as _, RunningExec as _, Runtime as _, RuntimeConfig as _, RuntimeError as _, STOP_GRACE_MAX as _,
    SeccompProfile as _, SelinuxLabels as _, StdinMode as _, StreamSelection as _, TerminalSize as _, Throttle as _,
    Ulimit as _, command as _, default_hostname as _, error as _, files as _, processes as _, raise_open_files as _,
    read_logs as _, run as _, set_terminal_size as _, signal as _, sysctl as _,
};
use skep_runtime::disk::{
    BackgroundRemover as _, RESPONSE_TIME_MAX as _, SHORT_RESPONSE_TIME as _, TempPath as _, check_responds as _,
    remove_tree as _, replace_with_sync as _,
};
use skep_runtime::dns::{
    DNS_ADDRESS as _, DnsError as _, DnsListener as _, DnsNetwork as _, DnsView as _, NameRecord as _, NameServer as _,
    QueryTransport as _, Records as _, Resolution as _, Upstreams as _, resolve as _,
};
use skep_runtime::features::{
    MissingSystemCalls as _, apparmor_warning as _, check_system_calls as _, has_overlayfs as _, has_seccomp as _,
    missing_namespaces as _,
};
use skep_runtime::files::{
    ChangeKind as _, ContainerFiles as _, FilesError as _, NewMember as _, NewMemberKind as _, OwnerRanges as _,
    PathChange as _, PathStat as _, ReceivedTree as _, TransferMeter as _, WriteOptions as _, copy_from_image as _,
    measure_tree as _, move_content as _, prepare_directory as _, receive_tree as _, send_tree as _, send_tree_of as _,
    size_bytes as _,
};
use skep_runtime::image::oci::{
    CONFIG_TYPES as _, Descriptor as _, Document as _, INDEX_TYPES as _, InvalidPlatform as _, MANIFEST_TYPES as _,
    OciIndex as _, OciManifest as _, Platform as _,
};
use skep_runtime::image::{
    ArchiveRefusal as _, Digest as _, DiskWatermarks as _, HistoryEntry as _, Image as _, ImageConfig as _,
    ImageDiskUsage as _, ImageError as _, ImageHealthCheck as _, ImageStore as _, ImageUsage as _, IncomingImage as _,
    IncomingLayer as _, InvalidDigest as _, LayerFiles as _, LoadedImages as _, NewLayer as _, OutgoingImage as _,
    OutgoingLayer as _, PackedLayer as _, RemovedImage as _, RemovedImages as _, StoredImage as _, oci as _,
    parse_reference as _, printable as _, unix_seconds as _,
};
use skep_runtime::keeper::{Keeper as _, Pulse as _, container_exit as _, kill as _, main as _};
use skep_runtime::kernel::{OldKernel as _, check_release as _, release as _};
use skep_runtime::lifecycle::error::RuntimeError as _;
use skep_runtime::lifecycle::{
    HALTED as _, Runtime as _, RuntimeError as _, Throttle as _, error as _, halt as _, raise_open_files as _,
    read_logs as _, set_terminal_size as _,
};
use skep_runtime::logs::codec::{
    Decoded as _, FILE_MAX as _, FILES_MAX as _, FileLimits as _, HEADER as _, LINE_MAX as _, LineSplitter as _,
    TRAILER as _, decode as _, encode as _, file_name as _, file_number as _, last_record as _,
};
use skep_runtime::logs::disk::{LogReader as _, LogWriter as _};
use skep_runtime::logs::file::{LogReader as _, LogWriter as _};
use skep_runtime::logs::forward::{LogForwarder as _, check_receiver as _};
use skep_runtime::logs::journal::{entry as _, field_name as _};
use skep_runtime::logs::json::file_name as _;
use skep_runtime::logs::net::{LogForwarder as _, check_receiver as _};
use skep_runtime::logs::syslog::{
    SyslogAddress as _, field as _, message as _, parse_address as _, parse_facility as _, parse_format as _,
};
use skep_runtime::logs::tag::TagValues as _;
use skep_runtime::logs::{
    FileLimits as _, JsonFile as _, LineSplitter as _, LogConfig as _, LogItem as _, LogLine as _, LogOptionError as _,
    LogQuery as _, ReceiverConfig as _, Stream as _, SyslogConfig as _, SyslogFormat as _, SyslogServer as _,
    codec as _, disk as _, file as _, forward as _, journal as _, json as _, net as _, syslog as _, tag as _,
};
use skep_runtime::network::mesh::{
    Balancer as _, DEFAULT_PORT as _, HostPort as _, INGRESS_VNI as _, IngressNetwork as _, IngressPort as _,
    LocalPeer as _, Mesh as _, MeshError as _, MeshMember as _, MeshPart as _, MeshRepair as _, MeshReport as _,
    Overlay as _, OverlayEndpoint as _, Peer as _, PeerPath as _,
};
use skep_runtime::network::{
    DEFAULT_NETWORK as _, Endpoint as _, EndpointSpec as _, GATEWAY_NETWORK as _, Lease as _, MacvlanMode as _,
    NameLink as _, Network as _, NetworkConfig as _, NetworkDriver as _, NetworkError as _, NetworkSpec as _,
    Subnet as _, hardware_address as _, mesh as _, port_address as _,
};
use skep_runtime::rootfs::extras::{DeviceNode as _, RootExtras as _};
use skep_runtime::rootfs::mounts::{
    FILES as _, MOUNT_POINTS as _, MountRestrictions as _, OverlayDirs as _, RootOptions as _, RootStep as _,
    root_steps as _, supports_lowerdir_append as _,
};
use skep_runtime::rootfs::prepared::{can_use_prepared as _, remaining_steps as _};
use skep_runtime::rootfs::sys::{
    DetachedMounts as _, MountSources as _, MountedRoot as _, attach_console as _, attach_tree as _, enter_root as _,
    enter_workdir as _, make_files as _, make_private as _, make_root_readonly as _, make_volume as _, mount_root as _,
    open_cgroups as _, open_null as _, open_root_only as _, open_terminal as _, read_text as _, run_step as _,
};
use skep_runtime::rootfs::targets::{clean as _, is_covered as _, plan as _, protection_steps as _, refusal as _};
use skep_runtime::rootfs::tmpfs::{TmpfsOptions as _, parse as _};
use skep_runtime::rootfs::{
    DeviceNode as _, OverlayDirs as _, RootExtras as _, RootOptions as _, RootStep as _, extras as _, mounts as _,
    prepared as _, root_steps as _, sys as _, targets as _, tmpfs as _,
};
use skep_runtime::security::apparmor::{
    DEFAULT_PROFILE as _, INIT_PROFILE as _, default_profiles as _, has_default_profiles as _,
};
use skep_runtime::security::arguments::{ARGUMENTS as _, ArgumentCondition as _, Comparison as _};
use skep_runtime::security::call_numbers::call_numbers as _;
use skep_runtime::security::capability::{CapabilitySet as _, UnknownCapability as _};
use skep_runtime::security::compat::{ARCHITECTURE as _, actions_by_number as _, call_numbers as _};
use skep_runtime::security::limits::{ProcessLimit as _, defaults as _};
use skep_runtime::security::profile::{InvalidProfile as _, compile as _};
use skep_runtime::security::seccomp::{FilterInstruction as _, filter as _};
use skep_runtime::security::selinux::{
    DISABLE as _, Relabel as _, SelinuxLabels as _, SelinuxPolicy as _, is_option as _, mount_options as _,
    setting as _,
};
use skep_runtime::security::sys::{
    become_user as _, limit_bounding_set as _, limit_capabilities as _, load_filter as _, raise_open_files as _,
    replace_capabilities as _, set_default_limits as _, set_limits as _,
};
use skep_runtime::security::syscalls::{
    FilterAction as _, IO_PGETEVENTS as _, NEWEST as _, REFUSED as _, SystemCall as _, UNKNOWN as _,
    actions_by_number as _, call_rules as _,
};
use skep_runtime::security::user::{UnknownUser as _, UserIds as _, add_groups as _, resolve as _};
use skep_runtime::security::{
    CapabilitySet as _, ProcessLimit as _, UnknownCapability as _, UnknownUser as _, UserIds as _, apparmor as _,
    arguments as _, call_numbers as _, capability as _, compat as _, limits as _, profile as _, seccomp as _,
    selinux as _, sys as _, syscalls as _, user as _,
};
use skep_runtime::shim::datagram::{DESCRIPTORS_MAX as _, receive as _, send as _};
use skep_runtime::shim::net::{DESCRIPTORS_MAX as _, receive as _, send as _};
use skep_runtime::shim::options::{FilterChoice as _, SharedNamespace as _, SharedNamespaces as _, ShimOptions as _};
use skep_runtime::shim::protocol::{
    DATAGRAM_MAX as _, DIRECTORIES_READY as _, Failure as _, InitReport as _, PIECE_MAX as _, ProcessId as _,
    SHIM_NAME as _, SPEC_MAX as _, START as _, ShimConfig as _, ShimReply as _, ShimRequest as _, ShimState as _,
    VERSION as _, WatchdogConfig as _, add_piece as _, file as _, pieces as _, start_ticks as _,
};
use skep_runtime::shim::run::main as _;
use skep_runtime::shim::stages::{INIT_STAGES as _, InitStage as _, candidates as _, exec_failure as _};
use skep_runtime::shim::sys::reaper::fork_program as _;
use skep_runtime::shim::sys::{
    Cloned as _, clone_init as _, clone_process as _, clone_sibling as _, close_all_except as _, close_inherited as _,
    close_on_exec as _, exit_at_once as _, ignore_child_exits as _, ignore_signals as _, reaper as _,
    reset_signals as _, restore_child_exits as _, restore_signals as _, send_signal as _, set_terminal_size as _,
    take_ended_child as _, unshare as _,
};
use skep_runtime::shim::sysctl::parameters as _;
use skep_runtime::shim::{
    datagram as _, main as _, net as _, options as _, protocol as _, run as _, stages as _, sys as _, sysctl as _,
};
use skep_runtime::watchdog::disk::{boot_id as _, file_path as _, read as _, uptime as _, write as _};
use skep_runtime::watchdog::refresh_file::{boot_id as _, file_path as _, read as _, uptime as _, write as _};
use skep_runtime::watchdog::{Watchdog as _, WatchdogAction as _, WatchdogRefresh as _, disk as _, refresh_file as _};
use skep_runtime::{
    ContainerExit as _, ContainerId as _, ContainerInfo as _, ContainerSpec as _, ContainerStatus as _, Protocol as _,
    PublishedPort as _, Resources as _, Runtime as _, RuntimeConfig as _, RuntimeError as _, Watchdog as _, bpf as _,
    cgroup as _, container as _, disk as _, dns as _, features as _, files as _, image as _, keeper as _, kernel as _,
    lifecycle as _, logs as _, network as _, raise_open_files as _, rootfs as _, security as _, shim as _,
    watchdog as _,
};
