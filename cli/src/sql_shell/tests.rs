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
        ("SELECT avg(a) FROM t WHERE b > 1", "stela-sql"),
        ("with u as (select 1) select * from u", "stela-sql"),
        ("explain select 1", "stela-sql"),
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
fn a_definition_continues_until_its_semicolon() {
    for text in [
        "create table t (a int)",
        "use d; CREATE TABLE t",
        "desc `a;",
        "drop table t",
        "desc",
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
