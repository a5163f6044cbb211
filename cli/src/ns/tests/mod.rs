//! Tests of each command's output, against an in-memory cluster.

mod catalog;
mod cluster;
mod rows;

use std::time::Duration;

use super::*;
use crate::print::{self, Style};
use stela_test_support::fake::{self, Fake};

struct Answers {
    yes: bool,
    asked: Vec<String>,
}

impl Ask for Answers {
    fn yes(&mut self, question: &str) -> bool {
        self.asked.push(question.into());
        self.yes
    }
}

struct Bench {
    fake: Fake,
    session: Session,
    answers: Answers,
    json: bool,
    /// The result of the last command.
    failed: bool,
    causes: Vec<String>,
}

async fn bench(layout: Layout) -> Bench {
    let fake = fake::start();
    let options = Cluster {
        cluster: None,
        timeout: Duration::from_millis(1000),
        ..Cluster::new(vec![fake.nameserver.clone()])
    };
    let client = Client::connect(options).await.unwrap();
    let session = Session {
        client,
        leader: "NS".into(),
        by_list: true,
        db: Arc::default(),
        layout,
        json: false,
        is_scripted: false,
        preview: PreviewLimits { default: 100, most: 1000 },
        tables: Mutex::default(),
    };
    let answers = Answers { yes: true, asked: vec![] };
    Bench { fake, session, answers, json: false, failed: false, causes: vec![] }
}

impl Bench {
    async fn say(&mut self, line: &str) -> String {
        let answer = self.session.command(&Words::new(line), &mut self.answers).await;
        let mut out = Vec::new();
        print::write(&mut out, &answer, Style { json: self.json, longest_cell: 256, screen: None })
            .unwrap();
        (self.failed, self.causes) = (answer.failed, answer.causes);
        self.fake.mask(&String::from_utf8(out).unwrap())
    }

    /// Runs a command and returns its output lines without trailing spaces.
    async fn lines(&mut self, line: &str) -> Vec<String> {
        self.say(line).await.lines().map(|l| l.trim_end().to_owned()).collect()
    }

    /// Runs each command and checks its one-line output.
    async fn each(&mut self, script: &[(&str, &str)]) {
        for (line, want) in script {
            assert_eq!(self.say(line).await, format!("{want}\n"), "{line}");
        }
    }
}
