//! Heartbeat streams at the active controller, and the faults that break them.

use std::time::Duration;

use stela_common::clock::Millis;
use stela_meta::control::failure_detector::StreamId;
use stela_meta::control::updates::{self, News};
use stela_types::ids::{Epoch, Incarnation, PartitionKey, TableId, TabletId};
use stela_types::level::Level;
use stela_types::schema::Table;
use stela_types::wire::View;

use super::clock::MS;
use super::context::{Context, Doing, Event, NAMESERVER, trace};
use super::nameserver::{MetaEvent, Nameserver, Session, Told};
use super::tablet::{id_of, place_of};

impl Session {
    /// The id of the tablet.
    pub(super) fn id(&self) -> TabletId {
        id_of(self.tablet.0)
    }
}

impl Nameserver {
    /// The active controller fails and loses its volatile state. Some of its open proposals are applied later.
    pub fn fail(&mut self, context: &mut Context) {
        if !std::mem::replace(&mut self.up, false) {
            return;
        }
        trace!(context, "meta: the leading nameserver fails");
        self.passing = None;
        self.handing.clear();
        self.positions.fail();
        self.pending.retain(|_, _| context.random.chance(500));
        let sessions: Vec<u64> = self.sessions.keys().copied().collect();
        for session in sessions {
            self.hang_up(session, context);
        }
        let delay = context.random.between(20 * MS, 1200 * MS);
        context.after(delay, Event::Meta(MetaEvent::TakeOver));
    }

    /// Closes a heartbeat stream at this end. The tablet notices at once, or later by the silence.
    pub fn hang_up(&mut self, session: u64, context: &mut Context) {
        let Some(it) = self.sessions.get_mut(&session) else { return };
        it.open = false;
        self.volatile.detector.closed(id_of(it.tablet.0), StreamId(session));
        if context.random.chance(700) {
            let delay = context.latency();
            context.after(delay, Event::Tablet(it.tablet.0, it.tablet.1, Doing::Detached(session)));
        }
    }

    /// Breaks the heartbeat streams of a tablet, which does not notice.
    pub fn lose_sight(&mut self, at: usize) {
        for (number, session) in self.sessions.iter_mut().filter(|(_, s)| s.tablet.0 == at) {
            session.open = false;
            self.volatile.detector.closed(id_of(at), StreamId(*number));
        }
    }

    /// The failure detector reports a tablet as dead although it is alive (H1).
    pub fn suspect(&mut self, at: usize, context: &Context) {
        let now = self.local(context);
        self.lose_sight(at);
        if let Some(tablet) = self.state.tablets.get(&id_of(at)) {
            self.volatile.detector.refused(id_of(at), tablet.incarnation, now);
        }
    }

    pub(super) fn heard(&mut self, session: u64, context: &mut Context) {
        let Some(it) = self.sessions.get_mut(&session) else { return };
        let at = it.tablet.0;
        if context.is_blocked(at, NAMESERVER) {
            return context.after(10 * MS, Event::Meta(MetaEvent::Heard(session)));
        }
        let Some((beat, synced)) = it.up.arrived(context.now) else { return };
        if !it.open {
            return;
        }
        let (stream, now) = (StreamId(session), self.clock.at(context.now));
        let first = it.told.is_none();
        if first {
            it.told = Some(updates::Told::new(id_of(at), beat.known_index, Level::KNOWN));
        }
        let opened =
            if first { self.volatile.open(&self.state, stream, &beat, now) } else { Ok(()) };
        if opened.and_then(|()| self.volatile.hear(&self.state, stream, &beat, now)).is_err() {
            // Another incarnation has registered.
            return self.hang_up(session, context);
        }
        let run = Incarnation(beat.incarnation);
        self.positions.report(run, synced, context.now);
        if first {
            // Decisions about the tablet are sent before its first lease.
            self.tell(session, None, context);
        }
        if beat.ask_lease {
            let read = context.random.between(MS / 2, 4 * MS);
            context.after(read, Event::Meta(MetaEvent::Read(session, Millis(beat.sent))));
        }
    }

    /// The linearizable read for a heartbeat has ended: grants the lease, if the tablet may have one (R17).
    pub(super) fn read(&mut self, session: u64, sent: Millis, context: &mut Context) {
        let Some(it) = self.sessions.get(&session) else { return };
        let now = self.local(context);
        let lease = self.volatile.lease(&self.state, it.id(), it.incarnation, now);
        self.tell(session, lease.map(|length| (sent, length)), context);
    }

    /// Sends every tablet the changes that concern it.
    pub(super) fn push(&mut self, context: &mut Context) {
        if !self.up {
            return;
        }
        let sessions: Vec<u64> = self.sessions.keys().copied().collect();
        for session in sessions {
            if let Some(news) = self.news(session).filter(|news| !news.is_empty()) {
                self.send(session, news, None, context);
            }
        }
    }

    /// Sends a message, even without changes: it carries the lease and the drains.
    pub(super) fn tell(
        &mut self,
        session: u64,
        lease: Option<(Millis, Duration)>,
        context: &mut Context,
    ) {
        if let Some(news) = self.news(session) {
            self.send(session, news, lease, context);
        }
    }

    /// The changes that concern the tablet. `None`: the stream is closed, or no heartbeat has arrived on it.
    fn news(&mut self, session: u64) -> Option<News> {
        let it = self.sessions.get_mut(&session).filter(|s| s.open)?;
        let told = it.told.as_mut()?;
        let news = told.news(&self.state, self.changes.since(told.upto()));
        assert!(!news.more, "a simulated cluster needs one message only");
        Some(news)
    }

    fn send(
        &mut self,
        session: u64,
        news: News,
        lease: Option<(Millis, Duration)>,
        context: &mut Context,
    ) {
        let now = self.local(context);
        let Some(it) = self.sessions.get_mut(&session) else { return };
        let (at, tablet) = (it.tablet.0, it.id());
        if !news.is_empty() {
            self.volatile.detector.told(tablet, it.incarnation, news.index, now);
        }
        let tables = news.tables.iter().map(|table| {
            let table = Table::try_from(table).expect("a definition that a tablet can read");
            (table.tid, table.options)
        });
        let views = news.views.iter().filter_map(|view| {
            let view =
                View::try_from(view.partition.as_ref()?).expect("a view that a tablet can read");
            Some((self.state.tables.get(&view.key.tid)?.options, view))
        });
        let addresses = news.tablets.iter();
        let addresses =
            addresses.map(|t| (place_of(TabletId(t.id)), Incarnation(t.incarnation))).collect();
        let drains = self.volatile.drains_of(tablet).into_iter();
        let drains = drains
            .map(|d| (PartitionKey::new(d.tid, d.pid), Epoch(d.epoch), u64::from(d.deadline_ms)));
        let removals =
            news.drops.iter().filter_map(|d| Some((PartitionKey::new(d.tid, d.pid?), d.removal)));
        let told = Told {
            controller: self.controller,
            index: news.index,
            tables: tables.collect(),
            views: views.collect(),
            drops: news.drops.iter().filter(|d| d.pid.is_none()).map(|d| TableId(d.tid)).collect(),
            removals: removals.collect(),
            addresses,
            lease,
            drains: drains.collect(),
        };
        if !told.views.is_empty() {
            self.last_told.insert(at, (it.tablet.1, told.clone()));
        }
        let arrives = context.now + context.latency();
        let arrives = it.down.send(arrives, told);
        context.at(arrives, Event::Told(session));
    }

    pub(super) fn ended(&mut self, session: u64, refuses: bool, context: &Context) {
        let now = self.local(context);
        let Some(it) = self.sessions.remove(&session) else { return };
        let tablet = id_of(it.tablet.0);
        if self.volatile.detector.closed(tablet, StreamId(session)) && refuses {
            // Its port refuses connections, or belongs to another incarnation (R18).
            self.volatile.detector.refused(tablet, it.incarnation, now);
        }
    }
}
