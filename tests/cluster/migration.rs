//! Tests `migrate import` with real daemons, and with the recorded answers of Docker.

#[path = "../support/recorded_docker.rs"]
mod recorded_docker;

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use recorded_docker::{RecordedDocker, answers};
use serde_json::{Value, json};

use crate::support::swarm::Swarm;
use crate::support::{Machine, SOON, can_run, wait_for, wait_for_value};

const SECRET_ID: &str = "po8cac9gcqlbzojyiy6st28v8";
const PASSWORD: &str = "known-only-to-the-worker";

/// Starts the Docker of a machine, without images, containers and volumes. Returns its data directory.
fn docker(swarm: &Swarm, index: usize) -> (RecordedDocker, PathBuf) {
    let machine = &swarm.machines[index];
    let text = answers().to_string().replace("\"10.77.0.11", &format!("\"{}", swarm.machines[0].address));
    let mut answers: Value =
        serde_json::from_str(&text.replace("\"10.77.0.12\"", &format!("\"{}\"", swarm.machines[1].address))).unwrap();
    let root = machine.scratch("docker");
    fs::create_dir(&root).unwrap();
    answers["/info"]["DockerRootDir"] = json!(root);
    answers["/info"]["Swarm"]["ControlAvailable"] = json!(index == 0);
    (answers["/containers/json"], answers["/images/json"], answers["/volumes"]) = (json!([]), json!([]), json!({}));
    (RecordedDocker::start(&machine.scratch("dockerd.sock"), &answers), root)
}

fn set_database(docker: &RecordedDocker, state: &str) {
    let container = json!([{
        "Id": "c1", "Names": ["/shop_db.1.t1"], "State": state, "Labels": {"com.docker.swarm.task.id": "t1"},
        "Mounts": [{"Name": "shop_data", "RW": true}],
    }]);
    docker.set("/containers/json", container.to_string().into_bytes());
}

/// Gives a Docker a running database, with its image, its secret and its volume.
fn add_database(docker: &RecordedDocker, root: &Path, image_owner: &Machine) -> PathBuf {
    let (container, data) = (root.join("containers/c1"), root.join("volumes/shop_data/_data"));
    fs::create_dir_all(container.join("mounts/secrets")).and_then(|()| fs::create_dir_all(&data)).unwrap();
    let config = json!({"SecretReferences": [{"SecretID": SECRET_ID, "SecretName": "shop_password"}]});
    fs::write(container.join("config.v2.json"), config.to_string()).unwrap();
    fs::write(container.join("mounts/secrets").join(SECRET_ID), PASSWORD).unwrap();
    fs::write(data.join("rows"), "1000").and_then(|()| fs::hard_link(data.join("rows"), data.join("link"))).unwrap();
    chown(data.join("rows"), Some(999), Some(998)).unwrap();
    File::create(data.join("holes")).unwrap().set_len(64 << 20).unwrap();
    let volumes = json!({"Volumes": [{
        "Name": "shop_data", "Driver": "local", "Mountpoint": data, "Labels": {"a": "b"}, "Options": {"size": "1g"},
    }]});
    docker.set("/volumes", volumes.to_string().into_bytes());
    image_owner.import_busybox("db:1");
    let (id, archive) = (image_owner.skep(&["image", "inspect", "-f", "{{.Id}}", "db:1"]).ok(), root.join("image.tar"));
    image_owner.skep(&["save", "-o", archive.to_str().unwrap(), "db:1"]).ok();
    docker.set("/images/json", json!([{"Id": id.trim(), "RepoTags": ["db:1"]}]).to_string().into_bytes());
    docker.set("/images/get", fs::read(archive).unwrap());
    set_database(docker, "running");
    data
}

#[test]
fn worker_imports_its_secret_image_and_stopped_volume_and_overwrites_nothing() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let (manager, worker) = (&swarm.machines[0], &swarm.machines[1]);
    let ((first, _), (second, root)) = (docker(&swarm, 0), docker(&swarm, 1));
    let original = add_database(&second, &root, manager);
    let import = || worker.skep(&["migrate", "import", "--from", &second.address]);
    let has = |text: String, part: &str| assert!(text.contains(part), "{part:?} is not in {text}");

    has(import().refused(1), "this node has no permit for it; run `skep migrate import` on a manager first");
    has(manager.skep(&["migrate", "import", "--from", &first.address]).ok(), "an import on n2 brings it");
    let lines =
        "secret shop_password: imported\nimage db:1: already in Skep\nvolume shop_data: not imported: shop_db.1 writes";
    has(import().ok(), lines);
    assert_eq!(manager.column(&["config", "ls"], "{{.Name}}"), [""; 0], "the permit is used up");

    // A service that comes too early waits for the data, and does not start with an empty volume.
    let early = ["service", "create", "-d", "--name=early", "--mount=src=shop_data,dst=/data", "db:1", "sh", "-c"];
    wait_for("the report on the placeholder", SOON, || {
        manager.skep(&["volume", "ls", "--cluster"]).ok().contains("shop_data").then_some(())
    });
    manager.skep(&[&early[..], &["busybox cat /data/rows; busybox echo; busybox sleep 999"]].concat()).ok();
    wait_for("the refusal of the task", SOON, || {
        let errors = manager.skep(&["service", "ps", "--no-trunc", "--format", "{{.Error}}", "early"]).ok();
        errors.contains("its data is still in Docker").then_some(())
    });
    has(import().ok(), "volume shop_data: not imported");

    set_database(&second, "exited");
    has(import().ok(), "volume shop_data: imported");
    wait_for_value("the output of the task", "1000\n", || manager.skep(&["service", "logs", "--raw", "early"]).out);
    manager.skep(&["service", "rm", "early"]).ok();
    let copy = worker.data_dir().join("volumes/shop_data/_data");
    let (rows, holes) = (copy.join("rows").metadata().unwrap(), copy.join("holes").metadata().unwrap());
    assert_eq!((rows.uid(), rows.gid(), rows.nlink(), holes.size(), holes.blocks()), (999, 998, 2, 64 << 20, 0));
    let job = [
        "service",
        "create",
        "--name=db",
        "--mode",
        "replicated-job",
        "--secret=shop_password",
        "--mount=src=shop_data,dst=/data",
    ];
    let check =
        "busybox cat /run/secrets/shop_password | busybox wc -c >/data/length; busybox cmp /data/rows /data/link";
    manager.skep(&[&job[..], &["db:1", "sh", "-ec", check]].concat()).ok();
    assert_eq!(fs::read_to_string(copy.join("length")).unwrap().trim(), PASSWORD.len().to_string());
    has(import().ok(), "0 imported, 2 already in Skep, 0 not imported, 0 failed");

    fs::write(original.join("rows"), "1001").unwrap();
    has(import().refused(1), "it has changed in Docker since its import, and Skep's copy stays");
    assert_eq!(fs::read_to_string(copy.join("rows")).unwrap(), "1000");
    for machine in [manager, worker] {
        assert!(!machine.log().contains(PASSWORD));
        let search = machine.run(&["grep", "-rqF", PASSWORD, machine.data_dir().to_str().unwrap()]);
        assert!(!search.status.success(), "a file of {} has the secret", machine.hostname);
    }
}

#[test]
fn pinned_image_from_the_store_of_containerd_gets_its_name_and_is_copied_once() {
    if !can_run() {
        return;
    }
    let swarm = Swarm::new(1, 1);
    let worker = &swarm.machines[1];
    let (docker, root) = docker(&swarm, 1);
    worker.import_busybox("db:1");
    let image: Value = serde_json::from_str(&worker.skep(&["image", "inspect", "db:1"]).ok()).unwrap();
    let id = image[0]["Id"].as_str().unwrap();
    let archive = root.join("image.tar");
    worker.skep(&["save", "-o", archive.to_str().unwrap(), id]).ok();
    worker.skep(&["rmi", "db:1"]).ok();
    let digest = format!("sha256:{}", "a".repeat(64));
    let pinned = format!("127.0.0.1:1/db:1@{digest}");
    docker.set("/images/get", fs::read(archive).unwrap());
    docker.set("/images/json", json!([{"Id": digest, "RepoTags": [pinned]}]).to_string().into_bytes());
    docker.set(&format!("/images/{}/json", digest.replace(':', "%3A")), image[0].to_string().into_bytes());
    docker.set("/containers/json", json!([{"Id": "c1", "Image": pinned, "ImageID": digest}]).to_string().into_bytes());
    for outcome in ["imported", "already in Skep"] {
        let result = worker.skep(&["migrate", "import", "--from", &docker.address]);
        assert!(result.out.contains(&format!("image aaaaaaaaaaaa: {outcome}")), "{result:?}");
        assert_eq!(worker.skep(&["image", "inspect", "-f", "{{.Id}}", "127.0.0.1:1/db:1"]).ok().trim(), id);
    }
}
