use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::statement::{Statement, parse};
use super::*;

fn parsed(text: &str) -> Result<Statement, String> {
    parse(&tokenize(text).map_err(|_| "not closed")?).map_err(|e| e.to_string())
}

#[test]
fn table_status_takes_one_pattern_in_quotes() {
    for (text, pattern) in [
        ("SHOW Table  STATUS LIKE \"d_%\"", "d_%"),
        ("show table status like''", ""),
        ("show table status", "%"),
    ] {
        assert_eq!(parsed(text), Ok(Statement::ShowTableStatus(pattern.into())));
    }
    for rest in ["like", "like %", "like '%", "like 'a' or 'b'"] {
        assert!(parsed(&format!("show table status {rest}")).is_err(), "{rest}");
    }
}

#[test]
fn errors_name_the_remedy() {
    for (text, remedy) in [
        ("LOAD DATA INFILE 'x' INTO TABLE t", "stela import"),
        ("drop index t.i", "deleteindex"),
        ("set @@execute_mode='offline'", "no offline mode"),
        ("insert into t select 1", "expected VALUES"),
        ("insert into t values (1 + 1)", "found '+'"),
        ("insert into t values (now())", "expected a number"),
        ("insert into t values (1e999)", "invalid number"),
        ("insert into t values (9223372036854775808)", "64 bits"),
        ("insert into t (a, a) values (1, 2)", "duplicate column"),
        ("insert into t (a) values (1), (2, 3)", "row 2 has 2 values"),
        ("delete from t", "expected WHERE"),
        ("delete from t where a = 1 or a = 2", "found 'or'"),
        ("delete from t where a <> 1", "found '>'"),
        ("delete from t where a = null", "IS NULL"),
        ("call é", "--role=ns_client"),
        ("create table t like parquet 'file://x'", "stela import"),
        ("create table t (m map<int, string>)", "unsupported type map"),
        ("create table t (a int, index(ckey=a))", "REPLACE='time'"),
        ("create table t (a int, index(key=a, ttl=10))", "TTL=30d"),
        ("create table t (a int, index(key=a, ttl=1d, ttl=2d))", "twice"),
        ("create table t (a int) options(replicanum=0)", "positive"),
        ("create table t (a double)", "can be a key"),
        ("create table t (a int b int)", "expected ')', found 'b'"),
    ] {
        let error = parsed(text).unwrap_err();
        assert!(error.contains(remedy), "{text}: {error}");
    }
}

#[test]
fn a_query_gets_the_quotes_of_postgresql() {
    let query = "select `A\"`, 1.5e-3,\"it's\" # why\n/ 2 from/**/t where a<='b''c' || '\\d\\n'";
    assert_eq!(
        tokens::to_postgresql(&scan(query).unwrap()),
        "select \"A\"\"\", 1.5e-3,'it''s' / 2 from t where a<='b''c' || '\\d\n'"
    );
}

#[test]
fn numbers_keep_their_values() {
    let tokens = tokenize("-1, +2L, .5, 3., -1.5e-3, 2E2, 1.5f, -9223372036854775808)").unwrap();
    let values = Cursor(&tokens).list(')', literal::parse).unwrap();
    let expected = serde_json::json!([-1, 2, 0.5, 3.0, -0.0015, 200.0, 1.5, i64::MIN]);
    assert_eq!(serde_json::Value::Array(values), expected);
}

#[test]
fn a_definition_continues_until_its_semicolon() {
    for text in [
        "create table t (a int)",
        "use d; CREATE TABLE t",
        "desc `a;",
        "drop table t",
        "desc",
        "delete from t where a = 1",
        "insert into t values (1)",
        "select a from t",
        "/* a; */ create table t (a int) -- b;",
    ] {
        assert!(is_incomplete(text), "{text}");
    }
    for text in ["show tables", "create table t (a int); -- done", "-- it's a comment"] {
        assert!(!is_incomplete(text), "{text}");
    }
}

#[test]
fn mutated_definitions_are_rejected_or_round_trip() {
    let valid = "create table `a\\`b` ( k string not null , `index` bigint default - 1 . 5 , index by_k ( key = ( k , `index` ) , ts = `index` , \
        time_unit = 's' , ttl_type = absorlat , ttl = ( 90s , 3 ) ) ) options ( distribution = [ ( 'a' , [ 'b' ] ) ] , sync = 'interval:5' )";
    mutate(valid);
}

#[test]
fn mutated_writes_never_panic() {
    mutate(
        "insert or ignore into d . t ( a , `b` ) values ( - 1 . 5e - 3 , 'é\\n' ) , ( null , true )",
    );
    mutate("delete from t where a = 'x' and b is null and at > = - 5 and at < 7L");
}

fn mutate(valid: &str) {
    parsed(valid).unwrap();
    let words: Vec<&str> = valid.split(' ').collect();
    let mut random = StdRng::seed_from_u64(50);
    for _ in 0..20_000 {
        let mut mutated = words.clone();
        for _ in 0..random.random_range(0..4) {
            let at = random.random_range(0..mutated.len());
            mutated[at] =
                if random.random() { "" } else { words[random.random_range(0..words.len())] };
        }
        fuzz(&mutated.join(" "));
    }
}
