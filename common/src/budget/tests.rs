use axum::body::Body;
use futures::FutureExt as _;
use http_body_util::BodyExt as _;

use super::*;

const MIB: usize = 1 << 20;

fn budget() -> Arc<Budget> {
    let budget = Arc::new(Budget::default());
    budget.set_limit(64 * MIB);
    budget
}

/// Takes large reservations until one has to wait.
fn exhaust(account: &Account) -> Vec<Charge> {
    std::iter::from_fn(|| account.reserve(MIB).now_or_never()?.ok()).collect()
}

#[tokio::test]
async fn greedy_users_leave_room_for_others_and_for_their_own_small_requests() {
    let budget = budget();
    let accounts = ["ada", "bob", "eve"].map(|user| budget.account(user, None));
    let charges = accounts.each_ref().map(|account| {
        let charges = exhaust(account);
        assert!(account.has_capacity(1000));
        charges
    });
    assert_eq!(charges.each_ref().map(Vec::len), [27, 14, 7]);

    assert!(budget.account("kim", None).has_capacity(MIB));
    drop(charges);
    assert_eq!(budget.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn lanes_take_turns() {
    let account = budget().account("ada", None);
    let charges = exhaust(&account);
    let order = Mutex::new(Vec::new());
    let reserve = async |lane| {
        let _charge = account.clone().in_lane(lane).reserve(MIB).await.unwrap();
        order.lock().push(lane);
    };

    let lanes = ["bulk", "bulk", "bulk", "bulk", "other"];
    let mut waiting = std::pin::pin!(futures::future::join_all(lanes.map(reserve)));
    assert!(futures::poll!(&mut waiting).is_pending());

    drop(charges);
    waiting.await;
    assert_eq!(*order.lock(), ["bulk", "other", "bulk", "bulk", "bulk"]);
}

#[tokio::test(start_paused = true)]
async fn a_stalled_connection_that_delays_only_itself_stays_open() {
    let budget = budget();
    let [stalled, other] =
        [(); 2].map(|()| budget.account("ada", Some(budget.register_connection())));
    stalled.connection.as_ref().unwrap().awaits_write.store(true, SeqCst);
    let _unread = stalled.charge(30 * MIB).in_transfer(true);
    assert_eq!(stalled.reserve(MIB).await.unwrap_err().code, Code::Busy);
    assert_eq!(budget.closed(), 0);

    // The other connection's request is not the first in the queue.
    let _rejected = tokio::join!(stalled.reserve(MIB), other.reserve(MIB));
    assert!(budget.closed() > 0);
}

#[tokio::test(start_paused = true)]
async fn waiting_closes_a_stalled_connection_but_not_one_that_waits_or_reads() {
    let budget = budget();
    let [stalled, waiting, reading] = [(); 3].map(|()| budget.register_connection());
    [&stalled, &waiting, &reading]
        .iter()
        .for_each(|connection| connection.awaits_write.store(true, SeqCst));

    let account = |connection: &Arc<Activity>| budget.account("ada", Some(connection.clone()));
    let _unread = account(&stalled).charge(20 * MIB).in_transfer(true);
    let _working = account(&waiting).charge(5 * MIB);
    let _being_read = account(&reading).charge(5 * MIB).in_transfer(true);
    let reads = async {
        loop {
            reading.add_sent(10_000);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };

    let waiter = account(&waiting);
    let rejected = tokio::select! { reserved = waiter.reserve(MIB) => reserved.unwrap_err(), () = reads => unreachable!() };
    assert_eq!((rejected.code, budget.rejected(), budget.closed()), (Code::Busy, 1, 1));

    let cx = std::task::Context::from_waker(std::task::Waker::noop());
    assert_eq!(
        [stalled, waiting, reading].map(|connection| connection.is_closed(&cx)),
        [true, false, false]
    );
}

#[tokio::test]
async fn a_response_is_charged_before_it_is_polled_and_until_it_is_written() {
    let budget = budget();
    let mut body = charge_frames(Body::from(vec![0; MIB]), budget.account("ada", None));
    assert_eq!((budget.used(), http_body::Body::size_hint(&body).exact()), (MIB, Some(MIB as u64)));
    let frame = body.frame().await;
    drop(body);
    assert_eq!(budget.used(), MIB);
    drop(frame);
    assert_eq!(budget.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_body_is_read_as_long_as_it_makes_progress() {
    let budget = budget();
    let pause = Duration::from_secs(10);
    let account = budget.account("ada", None);
    let body = |bytes: usize| {
        Body::from_stream(futures::stream::unfold(0, move |sent| async move {
            tokio::time::sleep(pause).await;
            (sent < 20).then(|| (Ok::<_, std::io::Error>(vec![0; bytes]), sent + 1))
        }))
    };
    let read = collect(body(50_000), MIB, &account, 2, |_| 0).await.unwrap();
    assert_eq!((read.len(), budget.used()), (1_000_000, 2_000_000));
    assert!(matches!(collect(body(1), MIB, &account, 2, |_| 0).await, Err(BodyError::Failed(_))));
    assert!(matches!(
        collect(body(60_000), MIB, &account, 2, |_| 0).await,
        Err(BodyError::TooLong)
    ));
}

#[tokio::test]
async fn queued_bodies_are_not_read_while_a_complete_one_needs_more_memory() {
    let account = budget().account("ada", None).for_http();
    let buffered = AtomicUsize::new(0);
    let handle = || async {
        let extra = |_: &[u8]| {
            assert_eq!(buffered.fetch_add(1, SeqCst), 0, "another body is still in memory");
            64 * MIB
        };
        let _body = collect(Body::from(vec![0; MIB]), MIB, &account, 48, extra).await.unwrap();
        tokio::task::yield_now().await;
        buffered.fetch_sub(1, SeqCst);
    };

    futures::future::join_all((0..4).map(|_| handle())).await;
}

#[tokio::test]
async fn only_one_large_chunked_body_waits_and_it_keeps_its_charge() {
    let account = budget().account("ada", None).for_http();
    let upload = || {
        let (chunks, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let body = Body::from_stream(futures::stream::poll_fn(move |cx| receiver.poll_recv(cx)));
        let send = move |bytes| chunks.send(Ok::<_, std::io::Error>(vec![0_u8; bytes])).unwrap();
        send(MIB / 2);
        (send, Box::pin(collect(body, 16 * MIB, &account, 3, |_| 0)))
    };

    let (send_first, mut first) = upload();
    let (send_second, mut second) = upload();
    assert!(futures::poll!(&mut first).is_pending());
    assert!(futures::poll!(&mut second).is_pending());
    let others = exhaust(&account);

    send_first(3 * MIB);
    assert!(futures::poll!(&mut first).is_pending());
    send_second(3 * MIB);
    assert!(matches!(second.now_or_never(), Some(Err(BodyError::Failed(_)))));

    // A later request does not take the memory that the body is waiting for.
    drop(others);
    assert_eq!(account.user.used.load(SeqCst), 3 * MIB);
    assert!(account.reserve(MIB).now_or_never().is_none());
    drop(send_first);
    assert_eq!(first.await.unwrap().len(), 7 * MIB / 2);
}

#[tokio::test]
async fn a_chunked_body_that_exceeds_the_share_is_read_if_it_is_alone() {
    let account = budget().account("ada", None).for_http();
    let chunks = (0..32).map(|_| Ok::<_, std::io::Error>(vec![0_u8; MIB]));
    let body = Body::from_stream(futures::stream::iter(chunks));

    let read = collect(body, 32 * MIB, &account, 3, |_| MIB).await.unwrap();
    assert_eq!(read.len(), 32 * MIB);
}

#[tokio::test(start_paused = true)]
async fn a_growing_reservation_does_not_restart_the_timeout_of_a_slow_body() {
    let account = budget().account("ada", None).for_http();
    let chunks = futures::stream::unfold(1, |bytes| async move {
        tokio::time::sleep(Duration::from_secs(20)).await;
        (bytes < 100).then(|| (Ok::<_, std::io::Error>(vec![0_u8; bytes]), 3 * bytes))
    });

    let read = collect(Body::from_stream(chunks), MIB, &account, 1, |_| 0).await;
    assert!(matches!(read, Err(BodyError::Failed(error)) if is_incomplete_body(&error)));
}

#[test]
fn a_request_larger_than_the_budget_leaves_room_for_others() {
    let budget = budget();
    let oversized = budget.account("ada", None).charge(200 * MIB);
    assert!(!oversized.account().has_capacity(0));
    assert!(budget.account("bob", None).has_capacity(30 * MIB));
    drop(oversized);
    assert_eq!((budget.used(), budget.excess.load(SeqCst)), (0, 0));
}

#[test]
fn users_beyond_their_shares_leave_an_eighth_to_users_that_hold_almost_nothing() {
    let budget = budget();
    let _oversized = ["ada", "bob"].map(|user| budget.account(user, None).charge(100 * MIB));
    assert!(!budget.account("kim", None).has_capacity(MIB));

    let reserve = |user: usize| {
        let account = budget.account(&user.to_string(), None);
        account.has_capacity(SMALL_BYTES).then(|| account.charge(SMALL_BYTES))
    };
    let charges: Vec<Charge> = (0..100).map_while(reserve).collect();

    assert_eq!((charges.len() + 2) * SMALL_BYTES, 8 * MIB);
    assert!(!charges[0].account().has_capacity(1));
}

#[tokio::test]
async fn grpc_calls_have_a_small_budget_whatever_http_requests_hold() {
    for limit in [8 * MIB, 64 * MIB, 1024 * MIB] {
        let budget = budget();
        budget.set_limit(limit);
        let http_user = |number: usize| budget.account(&format!("user{number}"), None).for_http();
        let _held: Vec<_> = (0..64).map(|number| http_user(number).charge(limit / 64)).collect();
        assert!(!http_user(64).has_capacity(MIB));

        let gateway = budget.account("gateway", None);
        let _session = gateway.charge(SMALL_BYTES / 2);
        assert!(gateway.has_capacity(16 * MIB), "limit {limit}");

        let _calls = exhaust(&gateway);
        assert!(budget.used() <= limit + GRPC_MIN_BYTES / 2, "limit {limit}");
    }
}

#[test]
fn waiting_calls_leave_room_for_their_replies() {
    let budget = budget();
    let accounts: Vec<_> =
        (0..64).map(|user| budget.account(&format!("user{user}"), None)).collect();
    let fill = |account: &Account| {
        let waiting = account.for_waiting_calls();
        std::iter::from_fn(|| waiting.has_capacity(0).then(|| waiting.charge(2048))).collect()
    };

    let charges: Vec<Vec<Charge>> = accounts.iter().map(fill).collect();

    assert_eq!([charges[0].len(), charges[1].len()], [6144, 3072]);
    assert!(accounts.iter().all(|account| account.has_capacity(4 * MIB)));
}

#[test]
fn only_the_large_reads_of_a_gateway_have_a_share_of_their_own() {
    let budget = budget();
    let user = budget.account("ada", None);
    let _users_reads = user.for_large_reads().charge(32 * MIB);
    assert!(!user.has_capacity(0));

    let gateway = budget.account("(server)", None).with_share_for_large_reads();
    let gateways_reads = gateway.for_large_reads().charge(32 * MIB);
    assert!(gateway.has_capacity(0));

    let again = gateways_reads.account().clone().with_share_for_large_reads();
    assert!(!again.for_large_reads().has_capacity(0));
}

/// Grows a reservation in steps of 1 MiB until it would have to wait.
fn grow_within_budget(reservation: &Reservation) {
    while reservation.try_grow_to(reservation.bytes() + MIB) {}
}

#[tokio::test(start_paused = true)]
async fn reservations_that_wait_for_each_other_finish_one_at_a_time() {
    let budget = budget();
    let account = budget.account("ada", None);
    let peak = AtomicUsize::new(0);
    let request = async || {
        let reservation = account.reservation(Stage::Gateway);
        for total in 1..=100 {
            reservation.grow_to(total * MIB).await.unwrap();
            peak.fetch_max(budget.used(), SeqCst);
            tokio::task::yield_now().await;
        }
    };

    futures::future::join_all((0..8).map(|_| request())).await;

    assert!(peak.into_inner() <= 32 * MIB + 100 * MIB);
    assert_eq!(budget.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_overdraft_is_limited_and_leaves_the_capacity_of_others_unchanged() {
    let budget = budget();
    let account = budget.account("ada", None);
    let large = account.reservation(Stage::Gateway);

    large.grow_to(MAX_OVERDRAFT_BYTES).await.unwrap();

    assert!(large.is_overdrawn() && account.has_capacity(8 * MIB));
    assert_eq!(large.grow_to(MAX_OVERDRAFT_BYTES + 1).await.unwrap_err().code, Code::TooLarge);
    let second = account.reservation(Stage::Gateway);
    assert_eq!(second.grow_to(100 * MIB).await.unwrap_err().code, Code::Busy);
    account.reservation(Stage::Storage).grow_to(100 * MIB).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn users_take_turns_at_the_overdraft() {
    let budget = budget();
    let order = Mutex::new(Vec::new());
    let request = async |user| {
        let reservation = budget.account(user, None).reservation(Stage::Gateway);
        reservation.grow_to(100 * MIB).await.unwrap();
        order.lock().push(user);
        tokio::task::yield_now().await;
    };

    futures::future::join_all(["ada", "ada", "ada", "bob"].map(request)).await;

    assert_eq!(*order.lock(), ["ada", "bob", "ada", "ada"]);
}

#[tokio::test(start_paused = true)]
async fn a_user_with_unread_responses_gets_no_overdraft_and_blocks_no_other() {
    let budget = budget();
    let [ada, bob] = ["ada", "bob"].map(|user| budget.account(user, None));
    let unread = ada.charge(20 * MIB).in_transfer(true);
    let blocked = ada.reservation(Stage::Gateway);
    grow_within_budget(&blocked);
    let mut growing = std::pin::pin!(blocked.grow_to(100 * MIB));
    assert!(futures::poll!(&mut growing).is_pending());

    bob.reservation(Stage::Gateway).grow_to(100 * MIB).await.unwrap();
    assert!(futures::poll!(&mut growing).is_pending());

    drop(unread);
    growing.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_moderate_request_of_another_user_preempts_a_long_overdraft() {
    let budget = budget();
    let reservation = |user| budget.account(user, None).reservation(Stage::Gateway);
    let _others = ["kim", "lee"].map(|user| budget.account(user, None).charge(26 * MIB));
    let long = reservation("ada");
    long.grow_to(100 * MIB).await.unwrap();

    assert!(reservation("ada").grow_to(8 * MIB).await.is_err());
    let error = reservation("bob").grow_to(100 * MIB).await.unwrap_err();
    assert!(error.text.contains("other users"), "{error}");
    assert!(long.preempted().now_or_never().is_none());

    let large = reservation("bob");
    let mut earlier = std::pin::pin!(large.grow_to(100 * MIB));
    assert!(futures::poll!(&mut earlier).is_pending());
    let moderate = reservation("eve");
    let abort = async move { long.preempted().await };
    let (grown, error) = tokio::join!(moderate.grow_to(8 * MIB), abort);

    grown.unwrap();
    assert_eq!(error.code, Code::Busy);
    assert!(futures::poll!(&mut earlier).is_pending());
}
