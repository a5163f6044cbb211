//! Management of databases, tables and tablets, using the client's own types instead of protocol messages.

use stela_proto::nameserver as pb;
use stela_types::code::{Code, Refusal};
use stela_types::defaults::DEFAULT_REPLICAS;
use stela_types::defaults::{self, TableDefaults, Unspecified};
use stela_types::options::{OptionError, TableOption};
use stela_types::schema::{Column, ColumnType, Index, Replace, Table, TimeUnit, Ttl};
use stela_types::wire::Malformed;

use crate::{Ack, Client, ReadMode, SyncMode};

const DEFAULT_PARTITIONS: u32 = 8;

/// The definition of a table to create: see [`Client::create_table`].
///
/// A table without columns is schemaless: each row has a key and a value of arbitrary bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub struct NewTable {
    /// The definition so far. Its `replica_num` is 0 until a number is chosen.
    table: Table,
    partitions: Option<u32>,
    ttl: Ttl,
    exist_ok: bool,
    allows_missing_replicas: bool,
    /// The settings to which the defaults of the database and the cluster apply.
    unspecified: Unspecified,
    /// The first error of [`option`](Self::option), which [`Client::create_table`] reports.
    invalid_option: Option<OptionError>,
}

impl NewTable {
    /// Starts the definition of a table outside any database. By default it has 8 partitions with 3 replicas each
    /// (fewer if there are fewer tablets), and its rows do not expire.
    pub fn new(name: &str) -> Self {
        let table = Table { indexes: Vec::new(), ..Table::new(name, DEFAULT_PARTITIONS, 0) };
        Self {
            table,
            partitions: None,
            ttl: Ttl::default(),
            exist_ok: false,
            allows_missing_replicas: false,
            unspecified: Unspecified::all(),
            invalid_option: None,
        }
    }

    /// Accepts an existing table that has at least these columns and indexes and the same replace mode. The existing
    /// table keeps its TTL, partitions, replicas and durability options.
    pub fn exist_ok(mut self) -> Self {
        self.exist_ok = true;
        self
    }

    /// Creates the table even if fewer tablets are available than it has replicas, provided that they meet its
    /// `min_insync` and `min_insync_zones`. The missing replicas are assigned to the unavailable tablets, and recover
    /// with their other replicas. Below format level 5, [`Client::create_table`] still fails with
    /// [`Code::TooFewTablets`].
    pub fn allow_missing_replicas(mut self) -> Self {
        self.allows_missing_replicas = true;
        self
    }

    /// Sets the database of the table. The database must exist. Its [defaults](Client::table_defaults) apply to every
    /// setting that this definition omits.
    pub fn in_db(mut self, db: &str) -> Self {
        self.table.db = db.to_owned();
        self
    }

    /// Adds a nullable column.
    pub fn column(mut self, name: &str, kind: ColumnType) -> Self {
        self.table.columns.push(Column { name: name.to_owned(), kind, not_null: false });
        self
    }

    /// Records the tags and fields of line protocol for which the columns are created.
    #[cfg(feature = "internals")]
    pub fn column_sources(mut self, sources: stela_types::schema::ColumnSources) -> Self {
        self.table.column_sources = sources;
        self
    }

    /// Adds a column that must not be null.
    pub fn required(mut self, name: &str, kind: ColumnType) -> Self {
        self.table.columns.push(Column { name: name.to_owned(), kind, not_null: true });
        self
    }

    /// Adds an index whose key consists of `columns`. `time` names the `BigInt` or `Timestamp` column that holds the
    /// row's time. If it is `None`, the time is passed in the row's `time` field. A table with columns needs at least
    /// one index.
    pub fn index(mut self, name: &str, columns: &[&str], time: Option<&str>) -> Self {
        let index = Index { ts: time.map(str::to_owned), ..Index::new(name, columns) };
        self.table.indexes.push(index);
        self
    }

    /// Declares the unit of the `BigInt` time column of the most recently added index. Time buckets and the TTL are
    /// converted to this unit.
    pub fn time_unit(mut self, unit: TimeUnit) -> Self {
        if let Some(index) = self.table.indexes.last_mut() {
            index.time_unit = Some(unit);
        }
        self
    }

    /// Sets the TTL of all indexes.
    pub fn ttl(mut self, ttl: Ttl) -> Self {
        self.ttl = ttl;
        self.unspecified.remove(defaults::TTL);
        self
    }

    /// Sets whether a row replaces an earlier row with the same time and the same key in the first index, as it does
    /// with [`Replace::Time`]. The default is to keep all rows. The mode cannot be changed later. A replacing table
    /// with several indexes has a single partition.
    pub fn replace(mut self, replace: Replace) -> Self {
        self.table.options.replace = replace;
        self
    }

    /// Sets a table option by name, with its value written as in `ns_client`: `option("sync", "interval:100")`. An
    /// unknown name or an invalid value makes [`Client::create_table`] fail with [`Code::InvalidParameter`].
    pub fn option(mut self, name: &str, value: &str) -> Self {
        if let Err(error) = self.table.options.set(name, value) {
            self.invalid_option.get_or_insert(error);
        }
        self.unspecified.remove(name);
        self
    }

    /// Sets which replicas must have a write before it is acknowledged. The default is [`Ack::All`]. With
    /// [`Ack::Leader`], a failover may lose acknowledged writes.
    pub fn ack(mut self, ack: Ack) -> Self {
        self.table.options.ack = ack;
        self.unspecified.remove("ack");
        self
    }

    /// Sets when replicas sync writes to disk. The default is [`SyncMode::Commit`]. With [`SyncMode::Interval`], from 1
    /// to 60,000 ms, a power loss of all in-sync replicas may lose the writes of the last interval.
    pub fn sync(self, mode: SyncMode) -> Self {
        // The parser rejects an interval of 0, which the wire format would turn into `Commit`.
        match mode {
            SyncMode::Commit => self.option("sync", "commit"),
            SyncMode::Interval(ms) => self.option("sync", &format!("interval:{ms}")),
        }
    }

    /// Sets the number of in-sync replicas below which writes are rejected: from 1 to the number of replicas. The
    /// default is 1, or a majority if the cluster's setting `default_min_insync` says so.
    /// `option("min_insync", "majority")` requests a majority.
    pub fn min_insync(self, replicas: u32) -> Self {
        self.option("min_insync", &replicas.to_string())
    }

    /// Sets the number of zones in which a write must be durable before it is acknowledged: from 1, the default, to the
    /// number of replicas. Below format level 4, a higher value makes [`Client::create_table`] fail with
    /// [`Code::LevelTooLow`].
    pub fn min_insync_zones(self, zones: u32) -> Self {
        self.option("min_insync_zones", &zones.to_string())
    }

    /// Prefers leaders in this zone. Below format level 4, [`Client::create_table`] then fails with
    /// [`Code::LevelTooLow`].
    pub fn leader_zone(self, zone: &str) -> Self {
        self.option("leader_zone", zone)
    }

    /// Sets how a leader keeps its reads linearizable. The default, [`ReadMode::Permit`], relies on clock rates;
    /// [`ReadMode::Confirm`] costs a round trip to the followers instead.
    pub fn read(mut self, mode: ReadMode) -> Self {
        self.table.options.read = mode;
        self.unspecified.remove("read");
        self
    }

    /// Sets the number of partitions that keys are distributed over. A [split](crate::Admin::split_table) can
    /// multiply it later.
    pub fn partitions(mut self, number: u32) -> Self {
        self.partitions = Some(number);
        self.unspecified.remove(defaults::PARTITIONS);
        self
    }

    /// Sets the number of replicas of each partition, including the leader.
    pub fn replicas(mut self, number: u32) -> Self {
        self.table.replica_num = number;
        if number > 0 {
            self.unspecified.remove(defaults::REPLICAS);
        }
        self
    }

    /// Completes the definition with the defaults that depend on its other settings and on the number of tablets.
    fn finish(self, tablets: impl FnOnce() -> u32) -> Table {
        let Self { mut table, partitions, ttl, .. } = self;
        let needs_single_partition = table.needs_single_partition();
        table.partition_num =
            partitions.unwrap_or(if needs_single_partition { 1 } else { DEFAULT_PARTITIONS });

        // A schemaless table has one implicit index, which `Table::new` provides.
        if table.columns.is_empty() && table.indexes.is_empty() {
            table.indexes = Table::new("", 1, 1).indexes;
        }
        for index in &mut table.indexes {
            index.ttl = ttl;
        }

        if table.replica_num == 0 {
            table.replica_num = tablets().clamp(1, DEFAULT_REPLICAS);
        }
        table
    }
}

/// A table as recorded by the nameservers.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TableInfo {
    /// The table's definition.
    pub definition: Table,
    /// The table's partitions, ordered by id.
    pub partitions: Vec<PartitionInfo>,
}

/// A partition of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionInfo {
    /// The endpoint (`host:port`) of the leader, or `None` if the partition has no leader.
    pub leader: Option<String>,
    /// The endpoints of the tablets with a replica that is online, the leader included.
    pub online: Vec<String>,
    /// The endpoints of the tablets with a replica that is offline.
    pub offline: Vec<String>,
}

/// A tablet.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TabletInfo {
    /// The tablet's endpoint (`host:port`).
    pub endpoint: String,
    /// Whether the nameservers receive the tablet's heartbeats.
    pub online: bool,
    /// The number of replicas on the tablet.
    pub replicas: u32,
}

impl Client {
    /// Creates a table.
    ///
    /// # Errors
    /// Nothing is created on [`TableExists`](Code::TableExists), [`DatabaseNotFound`](Code::DatabaseNotFound) or an
    /// invalid definition. After [`SetFailed`](Code::SetFailed), the table may have been created.
    pub async fn create_table(&self, table: NewTable) -> Result<(), Refusal> {
        if let Some(error) = &table.invalid_option {
            return Err(Refusal::new(Code::InvalidParameter, error.to_string()));
        }

        let tablets = if table.table.replica_num == 0 { self.count_tablets().await? } else { 0 };
        let exist_ok = table.exist_ok;
        let allows_missing_replicas = table.allows_missing_replicas;
        let unspecified = table.unspecified.clone();
        let table = table.finish(|| tablets);

        let admin = self.admin();
        let created = if allows_missing_replicas {
            admin.create_degraded(&table, &unspecified).await
        } else {
            admin.create_with(&table, &unspecified).await
        };
        let refusal = match created {
            Err(e) if exist_ok && e.code == Code::TableExists => e,
            outcome => return outcome.map(drop),
        };

        // The existing table is accepted only if it satisfies the definition.
        let existing = match self.table(&table.db, &table.name).await {
            Ok(existing) => existing,
            // The table is being restored, or is not visible to this user.
            Err(e) if e.code == Code::TableNotFound => return Err(refusal),
            Err(e) => return Err(e),
        };
        let Some(mismatch) = schema_mismatch(&table, existing.schema()) else { return Ok(()) };
        let text = format!("table {} exists, but {mismatch}", table.full_name());
        Err(Refusal::new(Code::TableExists, text))
    }

    async fn count_tablets(&self) -> Result<u32, Refusal> {
        match self.tablets().await {
            Ok(tablets) => Ok(u32::try_from(tablets.len()).unwrap_or(u32::MAX)),
            // The operator of a single database may create tables, but may not list the tablets.
            Err(e) if e.code == Code::NotAllowed => {
                let count = self.admin().cluster().await?.tablets;
                if count > 0 { Ok(count) } else { Err(e) }
            }
            Err(e) => Err(e),
        }
    }

    /// Drops a table with all its rows. An empty `db` selects a table outside any database.
    ///
    /// # Errors
    /// Returns [`TableNotFound`](Code::TableNotFound) if there is no such table. After [`SetFailed`](Code::SetFailed),
    /// the table may have been dropped.
    pub async fn drop_table(&self, db: &str, name: &str) -> Result<(), Refusal> {
        self.admin().drop_table(db, name).await.map(drop)
    }

    /// Creates a database.
    ///
    /// # Errors
    /// Returns [`DatabaseExists`](Code::DatabaseExists) if the name is taken. After [`SetFailed`](Code::SetFailed), the
    /// database may have been created.
    pub async fn create_db(&self, name: &str) -> Result<(), Refusal> {
        self.admin().create_db(name).await.map(drop)
    }

    /// Drops an empty database.
    ///
    /// # Errors
    /// Returns [`DatabaseNotFound`](Code::DatabaseNotFound) or [`DatabaseNotEmpty`](Code::DatabaseNotEmpty). After
    /// [`SetFailed`](Code::SetFailed), the database may have been dropped.
    pub async fn drop_db(&self, name: &str) -> Result<(), Refusal> {
        self.admin().drop_db(name).await.map(drop)
    }

    /// Returns the names of all databases.
    ///
    /// # Errors
    /// Fails if no nameserver responds within the client's timeout.
    pub async fn databases(&self) -> Result<Vec<String>, Refusal> {
        Ok(self.admin().show_db().await?.names)
    }

    /// Returns the defaults of a database for its new tables, which
    /// [`Admin::set_table_defaults`](crate::Admin::set_table_defaults) changes.
    ///
    /// # Errors
    /// Returns [`DatabaseNotFound`](Code::DatabaseNotFound) unless the database exists and the user may read it.
    pub async fn table_defaults(&self, db: &str) -> Result<TableDefaults, Refusal> {
        let mut reply = self.admin().show_db().await?;
        if !reply.names.iter().any(|name| name == db) {
            return Err(Code::DatabaseNotFound.into());
        }
        Ok(reply.table_defaults.remove(db).unwrap_or_default().into())
    }

    /// Returns the tables of a database. An empty `db` selects the tables outside any database.
    ///
    /// # Errors
    /// Fails if no nameserver responds within the client's timeout.
    pub async fn tables(&self, db: &str) -> Result<Vec<TableInfo>, Refusal> {
        let rows = self.admin().show_table(db, "", false).await?.tables;
        let mut tables: Vec<TableInfo> =
            rows.into_iter().map(TableInfo::try_from).collect::<Result<_, _>>()?;

        // For OpenMLDB's `showtable`, the reply also has the tables that belong to no database.
        tables.retain(|table| table.definition.db == db);
        Ok(tables)
    }

    /// Returns the tablets of the cluster.
    ///
    /// # Errors
    /// Fails if no nameserver responds within the client's timeout.
    pub async fn tablets(&self) -> Result<Vec<TabletInfo>, Refusal> {
        let tablets = self.admin().show_tablet().await?.tablets.into_iter();
        let info = |tablet: pb::TabletRow| TabletInfo {
            endpoint: tablet.endpoint,
            online: tablet.healthy,
            replicas: tablet.replicas,
        };
        Ok(tablets.map(info).collect())
    }
}

/// Describes the first way in which `existing` does not satisfy the definition `requested`, if any.
fn schema_mismatch(requested: &Table, existing: &Table) -> Option<String> {
    if requested.options.replace != existing.options.replace {
        let mismatch = match existing.options.replace {
            Replace::Nothing => "keeps all rows of a key and time",
            Replace::Time => "keeps one row of a key and time",
        };
        return Some(mismatch.to_owned());
    }

    let differs = |option: &&TableOption| {
        !option.is_mutable() && option.value(&requested.options) != option.value(&existing.options)
    };
    if let Some(option) = TableOption::ALL.iter().find(differs) {
        return Some(format!("has {}={}", option.name, option.value(&existing.options)));
    }

    if requested.has_schema() != existing.has_schema() {
        let mismatch = if existing.has_schema() { "has columns" } else { "has no columns" };
        return Some(mismatch.to_owned());
    }

    if let Some(column) = requested.columns.iter().find(|column| !existing.columns.contains(column))
    {
        let name = &column.name;
        return Some(match existing.column(name) {
            Some(position) => {
                let actual = describe_type(&existing.columns[position]);
                format!("its column {name} is a {actual}, not a {}", describe_type(column))
            }
            None => format!("has no column {name}"),
        });
    }

    let index = requested.indexes.iter().find(|index| !has_matching_index(existing, index))?;
    let time = index.ts.as_ref().map_or_else(String::new, |ts| format!(" with the time of {ts}"));
    let unit = index.time_unit.map_or_else(String::new, |unit| format!(" in {unit}"));
    Some(format!("has no index {} of {}{time}{unit}", index.name, index.columns.join(" and ")))
}

/// Describes the type of a column and whether it is nullable, for an error message.
fn describe_type(column: &Column) -> String {
    let nullability = if column.not_null { "may not be null" } else { "may be null" };
    format!("{} that {nullability}", column.kind.to_string().to_lowercase())
}

/// Returns whether a table has the requested index. A request without a time unit accepts any unit.
fn has_matching_index(table: &Table, requested: &Index) -> bool {
    table.live_indexes().any(|(_, index)| {
        let has_same_columns = index.columns == requested.columns && index.ts == requested.ts;
        let accepts_unit = requested.time_unit.is_none() || index.time_unit == requested.time_unit;
        index.name == requested.name && has_same_columns && accepts_unit
    })
}

impl TryFrom<pb::TableRow> for TableInfo {
    type Error = Refusal;

    fn try_from(row: pb::TableRow) -> Result<Self, Refusal> {
        let definition = Table::try_from(row.table.as_ref().ok_or(Malformed("table"))?)?;
        let partitions = row.partitions.into_iter().map(PartitionInfo::from).collect();
        Ok(Self { definition, partitions })
    }
}

impl From<pb::PartitionRow> for PartitionInfo {
    fn from(row: pb::PartitionRow) -> Self {
        let leader = row
            .replicas
            .iter()
            .find(|replica| replica.leader && replica.alive)
            .map(|replica| replica.endpoint.clone());
        let (online, offline): (Vec<_>, _) =
            row.replicas.into_iter().partition(|replica| replica.alive);
        let endpoints =
            |rows: Vec<pb::ReplicaRow>| rows.into_iter().map(|replica| replica.endpoint).collect();
        Self { leader, online: endpoints(online), offline: endpoints(offline) }
    }
}

#[cfg(test)]
mod tests {
    use stela_types::schema::TtlKind;

    use super::*;

    #[test]
    fn new_table_gets_defaults() {
        let ttl = Ttl { kind: TtlKind::Latest, abs: 0, lat: 5 };
        let plain = NewTable::new("t").in_db("d").ttl(ttl).finish(|| 7);
        assert_eq!((plain.check(), plain.replica_num, plain.partition_num), (Ok(()), 3, 8));
        assert_eq!((plain.indexes[0].ttl, plain.db.as_str()), (ttl, "d"));
        let typed = NewTable::new("t")
            .required("city", ColumnType::Varchar)
            .column("at", ColumnType::Timestamp)
            .index("by_city", &["city"], Some("at"))
            .partitions(2);
        assert_eq!(typed.clone().finish(|| 0).replica_num, 1);
        let typed = typed.replicas(2).finish(|| unreachable!("the number is given"));
        assert_eq!((typed.check(), typed.replica_num, typed.partition_num), (Ok(()), 2, 2));
        assert!(NewTable::new("t").column("c", ColumnType::Bool).finish(|| 1).check().is_err());
    }

    #[test]
    fn existing_table_must_be_a_superset() {
        let required = NewTable::new("t")
            .required("city", ColumnType::Varchar)
            .column("at", ColumnType::Timestamp)
            .index("by_city", &["city"], Some("at"));
        let superset =
            required.clone().column("wind", ColumnType::Double).index("by_wind", &["wind"], None);
        let required = required.finish(|| 1);
        let superset = superset.finish(|| 1);
        assert_eq!(schema_mismatch(&required, &superset), None);
        assert_eq!(schema_mismatch(&superset, &required).unwrap(), "has no column wind");

        let mut other = superset.clone();
        other.indexes[0].ts = None;
        let mismatch = schema_mismatch(&required, &other).unwrap();
        assert_eq!(mismatch, "has no index by_city of city with the time of at");

        other.indexes[0] = Index { deleted: true, ..superset.indexes[0].clone() };
        assert_eq!(schema_mismatch(&required, &other).unwrap(), mismatch);

        other.columns[0].not_null = false;
        let mismatch = schema_mismatch(&required, &other).unwrap();
        let text =
            "its column city is a varchar that may be null, not a varchar that may not be null";
        assert_eq!(mismatch, text);
        assert_eq!(schema_mismatch(&required, &Table::new("t", 1, 1)).unwrap(), "has no columns");

        let replacing = NewTable::new("t").replace(Replace::Time).finish(|| 1);
        let plain = Table::new("t", 1, 1);
        let keeps = "keeps all rows of a key and time";
        assert_eq!(schema_mismatch(&replacing, &plain).unwrap(), keeps);
        let keeps = "keeps one row of a key and time";
        assert_eq!(schema_mismatch(&plain, &replacing).unwrap(), keeps);
        assert_eq!(schema_mismatch(&replacing, &replacing), None);

        // A table that replaces rows and has several indexes defaults to one partition.
        let two_indexes = NewTable::new("t").index("a", &["a"], None).index("b", &["b"], None);
        let partitions = |table: &NewTable| table.clone().finish(|| 1).partition_num;
        let replacing = two_indexes.clone().replace(Replace::Time);
        assert_eq!((partitions(&two_indexes), partitions(&replacing)), (8, 1));
        assert_eq!(partitions(&replacing.partitions(4)), 4, "it is refused");
    }

    #[test]
    fn options_are_set_by_name_or_by_type() {
        let typed = NewTable::new("t")
            .ack(Ack::Leader)
            .sync(SyncMode::Interval(50))
            .min_insync(2)
            .read(ReadMode::Confirm);
        let named = NewTable::new("t")
            .option("ack", "leader")
            .option("sync", "interval:50")
            .option("min_insync", "2")
            .option("read", "confirm");
        assert_eq!(typed, named);
        let table = typed.finish(|| 3);
        assert_eq!((table.options.sync, table.options.min_insync), (SyncMode::Interval(50), 2));
        assert_eq!(schema_mismatch(&table, &NewTable::new("t").finish(|| 3)), None);
    }

    #[test]
    fn the_first_invalid_option_is_kept_for_the_error() {
        let new = || NewTable::new("t");
        for (table, assignment) in [
            (new().option("ack", "some").option("read", "maybe"), "'ack=some'"),
            (new().option("color", "red"), "'color=red'"),
            (new().sync(SyncMode::Interval(0)), "'sync=interval:0'"),
            (new().min_insync(0), "'min_insync=0'"),
            (new().min_insync_zones(0), "'min_insync_zones=0'"),
            (new().leader_zone("a b"), "'leader_zone=a b'"),
        ] {
            let error = table.invalid_option.unwrap().to_string();
            assert!(error.contains(assignment), "{error}");
        }
    }
}
