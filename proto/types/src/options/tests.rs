use super::*;

/// Options in which no field has its default.
fn non_default() -> Options {
    let assignments: Vec<_> = TableOption::ALL.iter().map(assignment).collect();
    Options::parse(&assignments).unwrap()
}

fn assignment(option: &TableOption) -> String {
    format!("{}={}", option.name, option.example)
}

#[test]
fn every_example_is_formatted_as_given_and_differs_from_the_default() {
    for option in TableOption::ALL {
        assert_eq!(option.value(&non_default()), option.example);
        assert_ne!(option.value(&Options::default()), option.example);
    }
}

#[test]
fn every_default_can_be_parsed() {
    let mut options = non_default();
    for option in TableOption::ALL {
        options.set(option.name, &option.value(&Options::default())).unwrap();
    }
    assert_eq!(options, Options::default());
}

#[test]
fn every_option_survives_the_wire() {
    assert_eq!(Options::from_wire(&non_default().to_wire()), Ok(non_default()));
    for option in TableOption::ALL.iter().filter(|option| option.is_mutable()) {
        let changes = OptionChanges::parse(&[assignment(option)]).unwrap();
        assert_eq!(OptionChanges::try_from(&SetTableRequest::from(&changes)), Ok(changes));
    }
}

#[test]
fn every_option_requires_its_level() {
    assert_eq!(Options::default().level(), Level::FIRST);
    assert_eq!(OptionChanges::default().level(), Level::FIRST);

    for option in TableOption::ALL {
        assert!(option.level <= Level::KNOWN, "{}", option.name);
        assert_eq!(Options::parse(&[assignment(option)]).unwrap().level(), option.level);

        // An older nameserver would also ignore a change to the default.
        if option.is_mutable() {
            let reset = format!("{}={}", option.name, option.value(&Options::default()));
            assert_eq!(OptionChanges::parse(&[reset]).unwrap().level(), option.level);
        }
    }
}

#[test]
fn unused_options_are_stored_and_sent_as_in_the_first_release() {
    let options = r#"{"ack":"All","sync":"Commit","min_insync":1,"read":"Permit"}"#;
    assert_eq!(serde_json::to_string(&Options::default()).unwrap(), options);
    assert_eq!(serde_json::from_str::<Options>(options).unwrap(), Options::default());

    let changes = r#"{"ack":null,"sync":null,"min_insync":null,"read":null}"#;
    assert_eq!(serde_json::to_string(&OptionChanges::default()).unwrap(), changes);

    assert_eq!(Options::default().to_wire(), pb::Table { min_insync: 1, ..pb::Table::default() });
    assert_eq!(Options::from_wire(&pb::Table::default()), Ok(Options::default()));
}

#[test]
fn majority_is_a_value_of_min_insync_until_a_number_replaces_it() {
    let options = Options::parse(&["min_insync=majority"]).unwrap();
    assert_eq!(TableOption::named("min_insync").unwrap().value(&options), MAJORITY);
    assert_eq!([1, 2, 3, 4, 5].map(|replicas| options.min_insync_of(replicas)), [1, 1, 2, 3, 3]);
    assert_eq!(Options::from_wire(&options.to_wire()), Ok(options));

    let changes = OptionChanges::parse(&["min_insync=majority"]).unwrap();
    assert_eq!(OptionChanges::try_from(&SetTableRequest::from(&changes)), Ok(changes));
    assert_eq!([options.level(), changes.level()], [REPLICA_COUNT_LEVEL; 2]);

    let after = |assignment| OptionChanges::parse(&[assignment]).unwrap().apply(options);
    assert_eq!(after("ack=leader").min_insync_of(5), 3);
    assert_eq!(after("min_insync=1").min_insync_of(5), 1);
}
