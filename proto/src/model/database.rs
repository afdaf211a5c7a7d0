//! Knows the places in which common databases keep their files.

use std::path::Path;

use skep_common::inner_port::program_of;

use super::ContainerSpec;
use super::image_volumes::image_repository;

/// The places where common images keep the files of a database without a working lock.
const UNLOCKED_DIRECTORIES: &str = "/var/lib/postgresql /var/lib/pgsql /home/postgres/pgdata /pgdata \
    /bitnami/postgresql /var/lib/redis /bitnami/redis /bitnami/valkey /bitnami/keydb /var/lib/rabbitmq \
    /bitnami/rabbitmq /var/lib/cassandra /bitnami/cassandra /opt/couchdb/data /bitnami/couchdb /var/lib/influxdb \
    /var/lib/zookeeper /bitnami/zookeeper /mosquitto/data";

/// The images that keep such files in `/data`.
const UNLOCKED_IMAGES: &str =
    "redis redis-stack redis-stack-server valkey valkey-bundle keydb dragonfly nats zookeeper";

/// The places of the databases that notice a second server on their machine.
const LOCKED_DIRECTORIES: &str = "/var/lib/mysql /bitnami/mysql /bitnami/mariadb /bitnami/mongodb \
    /var/lib/clickhouse /var/lib/influxdb2 /var/lib/kafka /var/opt/mssql /cockroach/cockroach-data /meili_data \
    /usr/share/elasticsearch/data /usr/share/opensearch/data";

/// Object stores, and stores for vectors and searches. Their users choose the directory.
const STORE_IMAGES: &str = "minio seaweedfs rustfs garage qdrant weaviate milvus chroma typesense solr manticore";

/// No store keeps its data here.
const OTHER_DIRECTORIES: &str = "/etc /run /var/run /tmp /var/log /dev /proc /sys";

fn is_in(directories: &str, target: &str) -> bool {
    directories.split(' ').any(|directory| Path::new(target).starts_with(directory))
}

impl ContainerSpec {
    /// Returns whether a path holds the files of a database without a working lock.
    #[must_use]
    pub fn has_unlocked_database_at(&self, target: &str) -> bool {
        let image = program_of(&self.image);
        let mut own = self.env.iter().filter_map(|entry| entry.strip_prefix("PGDATA="));
        is_in(UNLOCKED_DIRECTORIES, target)
            || own.any(|directory| Path::new(directory).starts_with(target))
            || (UNLOCKED_IMAGES.split(' ').any(|known| known == image) && Path::new(target) == Path::new("/data"))
    }

    /// Returns whether a path holds the files of a known database, or of a known store.
    #[must_use]
    pub fn has_database_at(&self, target: &str) -> bool {
        let is_store = STORE_IMAGES.split(' ').any(|known| known == program_of(&self.image));
        (is_store && !is_in(OTHER_DIRECTORIES, target)) || self.has_server_files_at(target)
    }

    /// Returns whether a path holds the files of a known database. A store does not count, because it may serve the public.
    pub(super) fn has_server_files_at(&self, target: &str) -> bool {
        // Applications also keep their files at these paths.
        let is_mongodb = is_in("/data/db", target) && image_repository(&self.image).contains("mongo");
        let is_mariadb = is_in("/config", target) && program_of(&self.image) == "mariadb";
        is_mongodb || is_mariadb || is_in(LOCKED_DIRECTORIES, target) || self.has_unlocked_database_at(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_are_known_by_their_image() {
        for (image, target, expected) in [
            ("minio/minio:latest", "/export", true),
            ("qdrant/qdrant", "/qdrant/storage", true),
            ("lscr.io/linuxserver/mariadb", "/config", true),
            ("dxflrs/garage:v2", "/etc/garage.toml", false),
            ("minio/mc", "/data", false),
            ("mariadb:12", "/docker-entrypoint-initdb.d", false),
            ("linuxserver/nextcloud", "/config", false),
        ] {
            let container = ContainerSpec { image: image.to_owned(), ..ContainerSpec::default() };
            assert_eq!(container.has_database_at(target), expected, "{image} {target}");
        }
    }
}
