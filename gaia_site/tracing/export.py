"""Span export, batched by a thread of the SDK, which reads the standard OTEL_* variables itself."""

import atexit
import threading

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import SERVICE_NAME, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import Tracer

LAST_SPANS_S = 1.0
"""How long an exiting process waits for the collector. The SDK would wait for half a minute."""


def start() -> Tracer:
    """Start exporting and return our tracer.

    The provider is not made global, because libraries would then add spans with arbitrary content.
    """
    resource = Resource.create()
    if str(resource.attributes[SERVICE_NAME]).startswith("unknown_service"):
        resource = resource.merge(Resource({SERVICE_NAME: "gaia-web"}))
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    _shut_down_at_exit(provider)
    return provider.get_tracer("gaia")


def _shut_down_at_exit(provider: TracerProvider) -> None:
    """Shut the provider down at exit, in a daemon thread that can be abandoned.

    The thread starts now, because Python cannot start one during shutdown.
    """
    ending = threading.Event()

    def shut_down() -> None:
        ending.wait()
        provider.shutdown()

    def end() -> None:
        ending.set()
        thread.join(LAST_SPANS_S)

    thread = threading.Thread(target=shut_down, name="gaia-last-spans", daemon=True)
    thread.start()
    atexit.register(end)
