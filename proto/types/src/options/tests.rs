use super::*;

/// Options in which no field has its default.
fn non_default() -> Options {
    Options {
        ack: Ack::Leader,
        sync: Sync::Interval(50),
        min_insync: 2,
        read: Read::Confirm,
        replace: Replace::Time,
        min_insync_zones: 2,
        leader_zone: "eu-1a".parse().unwrap(),
    }
}

fn assignment(option: &TableOption) -> String {
    format!("{}={}", option.name, option.value(&non_default()))
}

#[test]
fn every_field_has_a_text_form() {
    let fields = serde_json::to_value(non_default()).unwrap();
    for name in fields.as_object().unwrap().keys() {
        let option = TableOption::named(name);
        let option = option.unwrap_or_else(|| panic!("add {name} to TableOption::ALL"));
        assert_ne!(option.value(&non_default()), option.value(&Options::default()), "{name}");
    }
    let assignments: Vec<_> = TableOption::ALL.iter().map(assignment).collect();
    assert_eq!(Options::parse(&assignments), Ok(non_default()));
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
