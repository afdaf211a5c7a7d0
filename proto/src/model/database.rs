//! Knows the places in which common databases keep their files.

use std::path::Path;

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

fn is_in(directories: &str, target: &str) -> bool {
    directories.split(' ').any(|directory| Path::new(target).starts_with(directory))
}

impl ContainerSpec {
    /// Returns whether a path holds the files of a database without a working lock.
    #[must_use]
    pub fn has_unlocked_database_at(&self, target: &str) -> bool {
        let image = image_repository(&self.image).rsplit('/').next().unwrap_or_default();
        let mut own = self.env.iter().filter_map(|entry| entry.strip_prefix("PGDATA="));
        is_in(UNLOCKED_DIRECTORIES, target)
            || own.any(|directory| Path::new(directory).starts_with(target))
            || (UNLOCKED_IMAGES.split(' ').any(|known| known == image) && Path::new(target) == Path::new("/data"))
    }

    /// Returns whether a path holds the files of a known database.
    #[must_use]
    pub fn has_database_at(&self, target: &str) -> bool {
        // Applications also keep their SQLite files at this path.
        let is_mongodb = is_in("/data/db", target) && image_repository(&self.image).contains("mongo");
        is_mongodb || is_in(LOCKED_DIRECTORIES, target) || self.has_unlocked_database_at(target)
    }
}
