//! S3 with a real server.

use std::io;
use std::net::{IpAddr, TcpListener};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http::{Request, Response};
use skep_backup::*;
use skep_common::web::{WebClient, WebFuture, WebOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::bed::*;

const ACCESS_KEY: &str = "test-access-key";
const SECRET_KEY: &str = "test/secret+key";

/// HTTP/1.0, with one connection for each request.
#[derive(Debug)]
struct PlainClient;

impl WebClient for PlainClient {
    fn send(&self, request: Request<Bytes>, _: &WebOptions) -> WebFuture<Response<Bytes>> {
        Box::pin(async move {
            let host = request.uri().authority().unwrap().as_str();
            let mut head = format!(
                "{} {} HTTP/1.0\r\nhost: {host}\r\n",
                request.method(),
                request.uri().path_and_query().unwrap()
            );
            head.extend(
                request.headers().iter().map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap())),
            );
            let mut stream = TcpStream::connect(host).await?;
            stream.write_all(&[head.as_bytes(), b"\r\n", request.body()].concat()).await?;
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer).await?;
            let end = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
            let mut response = Response::builder().status(&answer[9..12]);
            for (name, value) in String::from_utf8_lossy(&answer[..end]).lines().filter_map(|it| it.split_once(": ")) {
                response = response.header(name, value);
            }
            Ok(response.body(Bytes::from(answer).slice(end + 4..)).unwrap())
        })
    }

    fn look_up(&self, _: &str) -> WebFuture<Vec<IpAddr>> {
        unreachable!("a storage looks up no names")
    }
}

/// Refuses a write without a checksum, as AWS does in a bucket with default retention. Counts downloads.
#[derive(Debug, Default)]
struct StrictClient {
    downloaded: Arc<AtomicUsize>,
    changes_bodies: bool,
}

impl WebClient for StrictClient {
    fn send(&self, request: Request<Bytes>, options: &WebOptions) -> WebFuture<Response<Bytes>> {
        let writes = request.method() == "PUT";
        assert!(!writes || request.headers().contains_key("content-md5"));
        let request = request.map(|body| if writes { flip(&body, self.changes_bodies) } else { body });
        let answer = PlainClient.send(request, options);
        let downloaded = self.downloaded.clone();
        Box::pin(async move {
            let answer = answer.await?;
            downloaded.fetch_add(answer.body().len(), Ordering::Relaxed);
            Ok(answer)
        })
    }

    fn look_up(&self, name: &str) -> WebFuture<Vec<IpAddr>> {
        PlainClient.look_up(name)
    }
}

struct Minio {
    url: String,
    _server: Running,
}

impl Minio {
    fn start(bed: &Bed) -> Self {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
        bed.sh("mkdir -p minio/bucket");
        let mut command = Command::new(tool("minio"));
        command.args(["server", "--quiet", "--address", &address]).arg(bed.path("minio")).stdout(Stdio::null());
        command.env("HOME", bed.path("")).envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
        command.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)]);
        let minio = Self { url: format!("http://{address}"), _server: Running(command.spawn().unwrap()) };
        let mut health = Command::new("curl");
        health.args(["-sf", "--noproxy", "*", &format!("{}/minio/health/cluster", minio.url)]);
        wait_until("MinIO is ready", || health.output().unwrap().status.success());
        minio
    }

    fn storage(&self, path: &str, secret_key: &str) -> Arc<dyn Storage> {
        self.storage_through(path, secret_key, StrictClient::default())
    }

    /// Sends a request that Skep never sends, and returns the answer.
    fn curl(&self, method: &str, path: &str, arguments: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--fail-with-body", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", "-X", method]);
        curl.args(["-u", &format!("{ACCESS_KEY}:{SECRET_KEY}"), "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        run(curl.args(arguments).arg(format!("{}/{path}", self.url)))
    }

    fn storage_through(&self, path: &str, secret_key: &str, web: StrictClient) -> Arc<dyn Storage> {
        let credentials =
            S3Credentials { access_key: ACCESS_KEY.into(), secret_key: secret_key.into(), ..Default::default() };
        let location = S3Location::parse(&format!("{}/{path}", self.url), &credentials).unwrap();
        Arc::new(S3Storage::new(Arc::new(S3Bucket::new(location, &credentials).unwrap()), Arc::new(web)))
    }
}

async fn bed_on_disk() -> Bed {
    // MinIO refuses to write to a small filesystem.
    Bed::inside(&std::env::temp_dir()).await
}

#[tokio::test]
async fn repositories_with_similar_names_share_a_bucket() {
    if lacks(&["minio", "restic"]) {
        return;
    }
    let mut bed = bed_on_disk().await;
    let minio = Minio::start(&bed);
    let storage = minio.storage("bucket/a+b/c", SECRET_KEY);
    probe(storage.clone()).await.unwrap();
    for path in ["db2", "db"] {
        bed.repository = repository(storage.clone(), path).await;
        bed.write("file", 100_000);
        let old = bed.snapshot().await.unwrap().id;
        bed.write("file", 9_000_000);
        let new = bed.snapshot().await.unwrap().id;
        bed.repository.forget(&[old]).await.unwrap();
        assert_eq!(bed.prune(new).await.unwrap().deleted_packs, 2);
        bed.assert_is_current(new).await;
    }
    assert_eq!(Repository::find(storage, "").await.unwrap(), ["db", "db2"]);
    let mut check = bed.restic(&format!("-r s3:{}/bucket/a+b/c/db2 check --read-data", minio.url));
    assert!(
        run(check.envs([("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)]))
            .contains("1 snapshots")
    );
}

#[tokio::test]
async fn wrong_bucket_and_wrong_secret_are_explained() {
    if lacks(&["minio"]) {
        return;
    }
    let mut bed = bed_on_disk().await;
    let minio = Minio::start(&bed);
    for (bucket, secret, expected) in
        [("other", SECRET_KEY, "create the bucket"), ("bucket", "x", "credentials are wrong")]
    {
        let storage = minio.storage(bucket, secret);
        bed.repository = repository(storage.clone(), "db").await;
        for error in [probe(storage.clone()).await.err(), bed.snapshot().await.err(), storage.list("db").await.err()] {
            let error = error.unwrap().to_string();
            assert!(error.contains(expected) && !error.contains(ACCESS_KEY), "{error}");
        }
    }
}

#[tokio::test]
async fn list_has_all_pages() {
    if lacks(&["minio"]) {
        return;
    }
    let bed = bed_on_disk().await;
    let minio = Minio::start(&bed);
    let storage = retrying(minio.storage("bucket", SECRET_KEY));
    for number in 0..1010 {
        storage.put(&format!("many/{number}"), "x".into()).await.unwrap();
    }
    assert_eq!(storage.list("many").await.unwrap().len(), 1010);
}

#[tokio::test]
async fn buckets_with_versions_and_with_default_retention_work() {
    if lacks(&["minio"]) {
        return;
    }
    let mut bed = bed_on_disk().await;
    let minio = Minio::start(&bed);
    let versions = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    let retention = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
                     <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    minio.curl("PUT", "bucket?versioning=", &["-d", versions]);
    minio.curl("PUT", "locked", &["-H", "x-amz-bucket-object-lock-enabled: true"]);
    minio.curl("PUT", "locked?object-lock=", &["-d", retention]);
    for bucket in ["bucket", "locked"] {
        let storage = minio.storage(bucket, SECRET_KEY);
        probe(storage.clone()).await.unwrap();
        bed.repository = repository(storage, "db").await;
        bed.write("file", 100_000);
        let old = bed.snapshot().await.unwrap().id;
        bed.write("file", 200_000);
        let new = bed.snapshot().await.unwrap().id;
        bed.repository.forget(&[old]).await.unwrap();
        assert_eq!(bed.prune(new).await.unwrap().deleted_packs, 2);
        assert_eq!(bed.check().await.unwrap().snapshots, 1);
        bed.assert_is_current(new).await;
        assert!(minio.curl("GET", &format!("{bucket}?versions="), &[]).contains(&format!("snapshots/{old}")));
    }
    assert!(minio.curl("GET", "locked/skep-target?retention=", &[]).contains("COMPLIANCE"));
}

#[tokio::test]
async fn confirmed_upload_is_not_downloaded_again() {
    if lacks(&["minio"]) {
        return;
    }
    let mut bed = bed_on_disk().await;
    let minio = Minio::start(&bed);
    let downloaded = Arc::new(AtomicUsize::new(0));
    let web = StrictClient { downloaded: downloaded.clone(), changes_bodies: false };
    bed.repository = repository(minio.storage_through("bucket", SECRET_KEY, web), "db").await;
    bed.write("file", 2_000_000);
    bed.snapshot().await.unwrap();
    assert!(downloaded.load(Ordering::Relaxed) < 50_000, "{downloaded:?}");
}

#[tokio::test]
async fn server_refuses_a_body_that_was_changed_on_its_way() {
    if lacks(&["minio"]) {
        return;
    }
    let bed = bed_on_disk().await;
    let minio = Minio::start(&bed);
    let storage =
        minio.storage_through("bucket", SECRET_KEY, StrictClient { changes_bodies: true, ..Default::default() });
    assert!(storage.put("file", "data".into()).await.unwrap_err().to_string().contains("changed on its way"));
    assert_eq!(storage.list("").await.unwrap(), []);
}

#[tokio::test]
async fn data_folder_of_the_server_holds_the_repository() {
    if lacks(&["minio"]) {
        return;
    }
    let bed = bed_on_disk().await;
    let minio = Minio::start(&bed);
    let repository = repository(minio.storage("bucket/folder", SECRET_KEY), "db").await;
    bed.write("file", 100_000);
    assert!(repository.is_stored_in(&bed.path("minio")).await.unwrap());
    assert!(!repository.is_stored_in(&bed.path("data")).await.unwrap());
}
