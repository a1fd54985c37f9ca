use super::{thread_pool::TIME_SLICE, *};
use crate::error::INTERNAL_ERROR_CODE;
use blockraft_primitives::limits::RPC_CONCURRENT_CALL_COUNT_MAX;
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    task::Poll,
};
use tokio::{sync::oneshot, time::sleep};

/// Busy-loops until the job is cancelled.
fn spin_until_cancelled(cancel: &CancelToken) -> RpcResult<()> {
    while !cancel.should_stop() {
        std::hint::spin_loop();
    }
    Ok(())
}

#[tokio::test]
async fn call_is_cancelled_when_its_caller_is_dropped() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let (stopped_sender, stopped_receiver) = oneshot::channel();
    let mut call = Box::pin(workers.run_call(move |cancel| {
        spin_until_cancelled(cancel)?;
        let _receiver_dropped = stopped_sender.send(());
        Ok(())
    }));
    assert!(futures::poll!(&mut call).is_pending());
    drop(call);
    stopped_receiver.await.expect("the work ends");
    // The cancelled call's thread is free again.
    assert!(workers.run_call(|_| Ok(7)).await.is_ok_and(|result| result == 7));
}

#[tokio::test]
async fn read_is_not_blocked_by_the_workers_of_costlier_classes() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let mut busy = vec![workers.call_pool.thread_permits.acquire().await];
    use ReadCostClass::{Bulk, General, Lookup, QuickSearch, SingleTransaction, SmallSearch};
    for class in [Bulk, General, SmallSearch, QuickSearch, SingleTransaction, Lookup] {
        assert!(!workers.is_busy(class));
        assert_eq!(workers.run_read_in_class(class, |_| Ok(7)).await.ok(), Some(7));
        busy.push(workers.read_pools[class as usize].thread_permits.acquire().await);
        assert!(workers.is_busy(class));
    }
}

#[tokio::test]
async fn exhausted_script_hosts_count_as_contention_only_while_a_job_waits() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let _only_permit =
        workers.acquire_script_host_permit(&CancelToken::NEVER).expect("none is taken");
    assert!(!workers.is_contended());
    let mut waiter = Box::pin(workers.script_host_permits.acquire());
    assert!(futures::poll!(&mut waiter).is_pending() && workers.is_contended());
    drop(waiter);
    assert!(!workers.is_contended());
}

#[tokio::test]
async fn cancelled_job_counts_as_started_until_its_thread_is_free() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let (release, released) = oneshot::channel::<()>();
    let mut call = Box::pin(workers.run_call(|_| Ok(released.blocking_recv())));
    assert!(futures::poll!(&mut call).is_pending());
    drop(call);
    assert_eq!(
        workers.call_pool.start_permits.available_permits(),
        RPC_CONCURRENT_CALL_COUNT_MAX - 1
    );
    drop(release);
}

#[tokio::test]
async fn cancelled_jobs_stop_waiting_for_a_script_host_or_a_lock() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let _only_permit =
        workers.acquire_script_host_permit(&CancelToken::NEVER).expect("none is taken");
    let mutex = Arc::new(Mutex::new(()));
    std::mem::forget(mutex.lock());
    for waits_for_host in [true, false] {
        let shared_workers = workers.clone();
        let mutex = mutex.clone();
        let (ended, result) = oneshot::channel();
        let mut call = Box::pin(workers.run_call(move |cancel| {
            let waited = if waits_for_host {
                shared_workers.acquire_script_host_permit(cancel).map(drop)
            } else {
                cancel.lock(&mutex).map(drop)
            };
            Ok(ended.send(waited))
        }));
        assert!(futures::poll!(&mut call).is_pending());
        // The only thread becomes free when the job begins to wait.
        drop(workers.call_pool.thread_permits.acquire().await);
        drop(call);
        assert!(result.await.expect("the work ends").is_err());
        drop(workers.call_pool.thread_permits.acquire().await);
    }
}

#[tokio::test]
async fn queued_traces_leave_room_for_a_call_to_start() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let _busy = workers.call_pool.thread_permits.acquire().await;
    let traces = (0..2 * RPC_CONCURRENT_CALL_COUNT_MAX)
        .map(|_| Box::pin(workers.run_trace(spin_until_cancelled)));
    let mut traces: Vec<_> = traces.collect();
    for trace in &mut traces {
        assert!(futures::poll!(tokio::task::unconstrained(trace)).is_pending());
    }
    assert_eq!(
        workers.call_pool.start_permits.available_permits(),
        RPC_CONCURRENT_CALL_COUNT_MAX / 2
    );
}

#[tokio::test]
async fn call_that_waits_for_a_script_host_frees_its_thread() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let only_permit =
        workers.acquire_script_host_permit(&CancelToken::NEVER).expect("none is taken");
    let shared_workers = workers.clone();
    let script =
        workers.run_call(move |cancel| shared_workers.acquire_script_host_permit(cancel).map(drop));
    let release = workers.run_call(move |_| {
        drop(only_permit);
        Ok(())
    });
    tokio::try_join!(biased; script, release).expect("no call times out");
}

#[tokio::test]
async fn job_that_waits_for_a_lock_lets_the_yielding_holder_resume() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let mutex = Arc::new(Mutex::new(()));
    let started = Arc::new(AtomicUsize::new(0));
    let read = || {
        let mutex = mutex.clone();
        let started = started.clone();
        workers.run_read_in_class(ReadCostClass::General, move |cancel| {
            started.fetch_add(1, Relaxed);
            let _guard = cancel.lock(&mutex)?;
            // With one thread, the other jobs can start only while the holder has yielded.
            while started.load(Relaxed) < 3 && !cancel.should_stop() {
                std::hint::spin_loop();
            }
            Ok(())
        })
    };
    tokio::try_join!(read(), read(), read()).expect("no job times out");
}

#[tokio::test]
async fn slow_read_times_out_and_is_cancelled() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let (stopped_sender, stopped_receiver) = oneshot::channel();
    let work = move |cancel: &CancelToken| {
        spin_until_cancelled(cancel)?;
        let _receiver_dropped = stopped_sender.send(());
        Ok(())
    };
    let read = workers.read_pools[0].run(5, Box::new(work), read_timeout_error).await;
    assert_eq!(read.expect_err("timed out").code_and_message(), (-32002, "request timed out"));
    stopped_receiver.await.expect("the work ends");
}

#[tokio::test]
async fn wait_of_a_yielded_call_does_not_count_against_its_time_limit() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let (started_sender, started_receiver) = oneshot::channel();
    let (loaded_sender, loaded_receiver) = oneshot::channel::<()>();
    let load = move || {
        started_sender.send(()).expect("the test waits");
        loaded_receiver.blocking_recv().expect_err("the sender is dropped");
    };
    let work = move |cancel: &CancelToken| {
        Ok(cancel.yield_during(|| {
            let yielded_at = cancel.running_time();
            load();
            cancel.running_time() - yielded_at
        }))
    };
    let other_call = async {
        started_receiver.await.expect("the load starts");
        let spin = Box::new(spin_until_cancelled);
        workers.call_pool.run(100, spin, evm_timeout_error).await.expect_err("it times out");
        drop(loaded_sender);
    };
    let (counted, ()) = tokio::join!(workers.run_call(work), other_call);
    // A time slice may have been counted while the call yielded.
    assert!(counted.expect("the call succeeds") <= TIME_SLICE);
}

#[tokio::test]
async fn long_calls_yield_to_short_calls_without_losing_their_time_budget() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let long = || workers.call_pool.run(400, Box::new(spin_until_cancelled), evm_timeout_error);
    let short = async {
        // The long calls occupy the thread, and without yielding each would keep it until its
        // timeout.
        for _ in 0..3 {
            sleep(TIME_SLICE).await;
            workers.run_call(|_| Ok(())).await.expect("its turn comes");
        }
        "short ones first"
    };
    let all_long = async {
        let ended = tokio::join!(long(), long(), long());
        for ended in [ended.0, ended.1, ended.2] {
            let error = ended.expect_err("it never ends by itself");
            assert_eq!(error.code_and_message(), (-32000, "execution aborted (timeout = 5s)"));
        }
        "long ones first"
    };
    let first = futures::future::select(Box::pin(short), Box::pin(all_long)).await;
    let futures::future::Either::Left((first, long)) = first else { panic!("long ones first") };
    assert_eq!((first, long.await), ("short ones first", "long ones first"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_reads_run_inline_and_leave_one_thread_free() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let here = std::thread::current().id();
    let thread = || Ok(Some(std::thread::current().id()));
    // Run as a task, the future may move at an await, but there is none before the read.
    let mut read = Box::pin(workers.try_read_inline(thread));
    assert!(matches!(futures::poll!(&mut read), Poll::Ready(Ok(Some(thread))) if thread == here));
    let _all = workers.inline_read_permits.try_acquire().expect("one of two threads may read");
    assert!(workers.try_read_inline(thread).await.is_ok_and(|thread| thread.is_none()));
    drop(_all);
    let panicked =
        workers.try_read_inline(|| -> RpcResult<Option<()>> { panic!("as asked for") }).await;
    let error = panicked.expect_err("panicked");
    assert_eq!(error.code_and_message(), (INTERNAL_ERROR_CODE, "method handler crashed"));
    assert_eq!(workers.inline_read_permits.available_permits(), 1);
}

#[tokio::test]
async fn handler_panic_becomes_an_error_response() {
    let workers = RpcWorkers::new(Handle::current(), 1, 1, 1);
    let panicked =
        workers.run_read(|| -> RpcResult<()> { panic!("as asked for by the test") }).await;
    let error = panicked.expect_err("panicked");
    assert_eq!(error.code_and_message(), (INTERNAL_ERROR_CODE, "method handler crashed"));
    assert!(workers.run_read(|| Ok(())).await.is_ok());
}
