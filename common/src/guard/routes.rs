//! The HTTP routes of all servers, each with the permission that it needs.
//!
//! A handler can only be registered for a [`Route`] (see [`ApiRouter`](crate::http::ApiRouter)), so no route exists
//! without an explicit permission. A test in `stela-rest` checks that `openapi.json` describes exactly these routes.

use axum::http::Method;
use stela_types::access::Role::{self, Operator, Reader, Writer};

use super::methods::RequiredAccess;

/// The prefix of paths that name a database. Tables outside of any database have the same paths without it.
const DATABASE_PREFIX: &str = "/dbs/{db}";

/// Requires the role in the database that the path names.
const fn in_database(role: Role) -> RequiredAccess {
    RequiredAccess::Database(role, "")
}

/// Declares [`Route`] and its accessors from one list.
macro_rules! routes {
    ($($(#[$doc:meta])* $variant:ident: $method:ident $path:literal => $need:expr;)*) => {
        /// An HTTP method and path that a server answers.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Route {
            $($(#[$doc])* $variant,)*
        }

        impl Route {
            /// All routes.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The HTTP method. A `GET` route also answers `HEAD`.
            #[must_use]
            pub fn method(self) -> Method {
                match self {
                    $(Self::$variant => Method::$method,)*
                }
            }

            /// The path as OpenAPI writes it, with parameters in braces.
            #[must_use]
            pub fn path(self) -> &'static str {
                match self {
                    $(Self::$variant => $path,)*
                }
            }

            /// The permission that a caller needs.
            #[must_use]
            pub fn need(self) -> RequiredAccess {
                match self {
                    $(Self::$variant => $need,)*
                }
            }
        }
    };
}

routes! {
    /// Lists the databases that the caller may read.
    ListDatabases: GET "/dbs" => RequiredAccess::Login;
    /// Creates a database.
    CreateDatabase: POST "/dbs" => RequiredAccess::Cluster(Operator);
    /// Drops a database.
    DropDatabase: DELETE "/dbs/{db}" => RequiredAccess::Cluster(Operator);
    /// Returns the defaults of a database for its new tables.
    ShowDatabase: GET "/dbs/{db}" => in_database(Reader);
    /// Changes the defaults of a database for its new tables.
    AlterDatabase: PATCH "/dbs/{db}" => in_database(Operator);
    /// Does nothing. OpenMLDB's API server reloads its catalog here.
    Refresh: POST "/refresh" => RequiredAccess::Login;
    /// Lists the tables of a database.
    ListTables: GET "/dbs/{db}/tables" => in_database(Reader);
    /// Creates a table.
    CreateTable: POST "/dbs/{db}/tables" => in_database(Operator);
    /// Returns the definition of a table.
    ShowTable: GET "/dbs/{db}/tables/{table}" => in_database(Reader);
    /// Writes rows in the format of OpenMLDB's API server.
    PutOpenmldbRows: PUT "/dbs/{db}/tables/{table}" => in_database(Writer);
    /// Changes the columns, indexes or ttl of a table.
    AlterTable: PATCH "/dbs/{db}/tables/{table}" => in_database(Operator);
    /// Drops a table.
    DropTable: DELETE "/dbs/{db}/tables/{table}" => in_database(Operator);
    /// Reads or aggregates rows.
    ReadRows: GET "/dbs/{db}/tables/{table}/rows" => in_database(Reader);
    /// Writes rows.
    WriteRows: POST "/dbs/{db}/tables/{table}/rows" => in_database(Writer);
    /// Writes a row if the newest row of its key is the expected one.
    CompareAndPut: PUT "/dbs/{db}/tables/{table}/rows" => in_database(Writer);
    /// Deletes rows.
    DeleteRows: DELETE "/dbs/{db}/tables/{table}/rows" => in_database(Writer);
    /// Counts rows.
    CountRows: GET "/dbs/{db}/tables/{table}/count" => in_database(Reader);
    /// Streams new rows as server-sent events.
    WatchRows: GET "/dbs/{db}/tables/{table}/watch" => in_database(Reader);
    /// Computes feature windows and lookups.
    ComputeFeatures: POST "/dbs/{db}/features" => in_database(Reader);
    /// Writes line protocol, as InfluxDB 1 does. The query string names the database.
    InfluxWrite: POST "/write" => in_database(Writer);
    /// Writes line protocol, as InfluxDB 2 does. The query string names the database.
    InfluxWriteV2: POST "/api/v2/write" => in_database(Writer);
    /// Runs InfluxDB's `CREATE DATABASE` and `SHOW DATABASES`. The handler checks the role.
    InfluxQuery: POST "/query" => RequiredAccess::Login;
    /// Runs InfluxDB's `SHOW DATABASES`, which lists the databases that the caller may read.
    InfluxReadQuery: GET "/query" => RequiredAccess::Login;
    /// Answers InfluxDB's connection check.
    InfluxPing: GET "/ping" => RequiredAccess::Nothing;
    /// Returns the OpenAPI document.
    OpenApi: GET "/openapi.json" => RequiredAccess::Nothing;
    /// Describes the server process.
    Health: GET "/health" => RequiredAccess::Nothing;
    /// Answers the liveness probe.
    Liveness: GET "/livez" => RequiredAccess::Nothing;
    /// Answers the readiness probe.
    Readiness: GET "/readyz" => RequiredAccess::Nothing;
    /// Returns the metrics of the server.
    Metrics: GET "/metrics" => RequiredAccess::Login;
    /// Returns the log filter.
    GetLogFilter: GET "/log" => RequiredAccess::Cluster(Reader);
    /// Sets the log filter.
    PutLogFilter: PUT "/log" => RequiredAccess::Cluster(Operator);
    /// Sets the log filter, like `PUT`.
    PostLogFilter: POST "/log" => RequiredAccess::Cluster(Operator);
    /// Leads to the web console.
    Root: GET "/" => RequiredAccess::Nothing;
    /// Returns the web console of a nameserver.
    Console: GET "/console" => RequiredAccess::Cluster(Reader);
    /// Returns the web console, for a path with a trailing slash.
    ConsoleIndex: GET "/console/" => RequiredAccess::Cluster(Reader);
    /// Returns a script, the style sheet or the data of the web console.
    ConsoleFile: GET "/console/{file}" => RequiredAccess::Cluster(Reader);
    /// Lists the replicas of tables at a nameserver, for OpenMLDB's operations tool.
    ToolShowTable: POST "/NameServer/ShowTable" => RequiredAccess::Cluster(Reader);
    /// Loads a replica at a tablet, for OpenMLDB's operations tool.
    ToolLoadTable: POST "/TabletServer/LoadTable" => RequiredAccess::Cluster(Operator);
}

/// The permission that an HTTP request needs.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Requirement {
    pub(super) need: RequiredAccess,
    /// The database that the role applies to. It is empty for tables outside of any database, and `None` if the route
    /// is not authorized per database.
    pub(super) db: Option<String>,
}

impl Route {
    /// Returns the route's path and, for a table route, also the path without a database.
    pub(crate) fn paths(self) -> impl Iterator<Item = &'static str> {
        let without_database =
            self.path().strip_prefix(DATABASE_PREFIX).filter(|rest| !rest.is_empty());
        std::iter::once(self.path()).chain(without_database)
    }
}

/// Returns the permission that a request needs, or `None` if no route has its path.
pub(super) fn requirement(method: &Method, path: &str) -> Option<Requirement> {
    let method = if method == Method::HEAD { &Method::GET } else { method };
    let mut routes = Route::ALL
        .iter()
        .filter(|route| route.paths().any(|pattern| matches(pattern, path)))
        .peekable();

    // If no route has the method, the router answers 405. Callers who may use the first route of the path get that
    // answer.
    let first = *routes.peek()?;
    let need = routes.find(|route| route.method() == method).unwrap_or(first).need();
    if !matches!(need, RequiredAccess::Database(..)) {
        return Some(Requirement { need, db: None });
    }

    let mut segments = segments(path);
    let db = if segments.next() == Some("dbs") {
        percent_decode(segments.next()?)?
    } else {
        String::new()
    };
    Some(Requirement { need, db: Some(db) })
}

fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.trim_matches('/').split('/')
}

fn matches(pattern: &str, path: &str) -> bool {
    let mut actual = segments(path);
    let is_prefix = segments(pattern).all(|expected| {
        actual.next().is_some_and(|segment| expected.starts_with('{') || segment == expected)
    });
    is_prefix && actual.next().is_none()
}

/// Percent-decodes a path segment.
fn percent_decode(part: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(part.len());
    let mut rest = part.bytes();
    while let Some(byte) = rest.next() {
        if byte == b'%' {
            let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
            let high = digit(rest.next())?;
            let low = digit(rest.next())?;
            bytes.push(u8::try_from(high * 16 + low).ok()?);
        } else {
            bytes.push(byte);
        }
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn required(method: &str, path: &str) -> Option<Requirement> {
        requirement(&method.parse().unwrap(), path)
    }

    #[test]
    fn routes_need_roles_in_their_database() {
        for (method, path, role, db) in [
            ("GET", "/dbs/a/tables/t/rows", Reader, "a"),
            ("HEAD", "/dbs/a/tables/t/rows", Reader, "a"),
            ("POST", "/dbs/a%20b/tables/t/rows", Writer, "a b"),
            ("POST", "/tables", Operator, ""),
            ("DELETE", "/tables/t", Operator, ""),
            ("PATCH", "/tables/t", Operator, ""),
            ("DELETE", "/tables/t/rows", Writer, ""),
            ("PUT", "/dbs/a/tables/t", Writer, "a"),
        ] {
            let expected = Requirement { need: in_database(role), db: Some(db.into()) };
            assert_eq!(required(method, path), Some(expected), "{method} {path}");
        }
        assert_eq!(
            required("DELETE", "/dbs/a"),
            Some(Requirement { need: RequiredAccess::Cluster(Operator), db: None })
        );
    }

    #[test]
    fn unknown_paths_have_no_requirement() {
        for path in ["/other", "/dbs/%zz/tables", "/dbs/a/other", "/tables/t/other"] {
            assert_eq!(required("GET", path), None, "{path}");
        }
    }

    #[test]
    fn an_unsupported_method_has_the_requirement_of_its_path() {
        assert_eq!(required("POST", "/health"), required("GET", "/health"));
    }

    /// The router prefers a literal segment to a parameter, and `requirement` does not. Paths must therefore not
    /// overlap.
    #[test]
    fn routes_do_not_overlap() {
        let all =
            || Route::ALL.iter().flat_map(|route| route.paths().map(move |path| (route, path)));
        for (route, path) in all() {
            for (other, _) in all().filter(|(_, pattern)| matches(pattern, path)) {
                assert!(
                    segments(route.path()).eq(segments(other.path())),
                    "{route:?} and {other:?}"
                );
                assert!(route.method() != other.method() || route.need() == other.need());
            }
        }
    }
}
