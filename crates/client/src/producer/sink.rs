//! A producer as a [`Sink`], for the end of a stream pipeline.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::Sink;

use super::pending::PendingRecord;
use super::{Accepted, Producer};
use crate::driver::runtime::BoxFuture;
use crate::encoding::Encode;
use crate::error::{Error, FlushError};
use crate::record::Record;

/// A [`Sink`] of records with keys of type `K` and values of type `V`. See [`Producer::sink`].
pub struct ProducerSink<K, V> {
    state: State,
    types: PhantomData<fn(K, V)>,
}

/// The part that does not depend on the types of keys and values.
struct State {
    /// A clone of its own, so that a flush reports each failure to this sink once.
    producer: Arc<Producer>,
    pending: Option<PendingRecord>,
    flush: Option<BoxFuture<'static, Result<(), FlushError>>>,
}

impl Producer {
    /// Returns a [`Sink`] that enqueues each record in order, and is not ready while a record waits for memory or metadata.
    ///
    /// Flushing or closing the sink waits until its records are acknowledged, and fails with the cause of the first record
    /// that was not. The producer itself stays open.
    #[must_use]
    pub fn sink<K: Encode, V: Encode>(&self) -> ProducerSink<K, V> {
        let state = State { producer: Arc::new(self.clone()), pending: None, flush: None };
        ProducerSink { state, types: PhantomData }
    }
}

impl State {
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        // A flush that was begun must finish, or a failure that it has collected would never be reported.
        if let Some(flush) = &mut self.flush {
            let result = ready!(flush.as_mut().poll(context));
            self.flush = None;
            result.map_err(|error| error.cause)?;
        }
        if let Some(pending) = &mut self.pending {
            let result = ready!(Pin::new(pending).poll(context));
            self.pending = None;
            result?;
        }
        // On a single-threaded runtime, a stream that is always ready would otherwise starve the producer's task.
        ready!(tokio::task::coop::poll_proceed(context)).made_progress();
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if self.flush.is_none() {
            ready!(self.poll_ready(context))?;
        }
        let flush = self.flush.get_or_insert_with(|| {
            let producer = self.producer.clone();
            Box::pin(async move { producer.flush().await })
        });
        let result = ready!(flush.as_mut().poll(context));
        self.flush = None;
        Poll::Ready(result.map_err(|error| error.cause))
    }
}

impl<K: Encode, V: Encode> Sink<Record<'_, K, V>> for ProducerSink<K, V> {
    type Error = Error;

    fn poll_ready(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.get_mut().state.poll_ready(context)
    }

    fn start_send(self: Pin<&mut Self>, record: Record<'_, K, V>) -> Result<(), Error> {
        let state = &mut self.get_mut().state;
        if state.pending.is_some() {
            return Err(Error::Invalid("a record was sent to a sink that was not ready".to_owned()));
        }
        if let Accepted::Waiting(pending) = state.producer.accept(&record)? {
            state.pending = Some(pending);
        }
        Ok(())
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.get_mut().state.poll_flush(context)
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.get_mut().state.poll_flush(context)
    }
}

impl<K, V> std::fmt::Debug for ProducerSink<K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProducerSink").field("producer", &self.state.producer).finish_non_exhaustive()
    }
}
