# One image for every process of GAIA. Build from the repository root: docker build -f deploy/Dockerfile -t gaia .
FROM python:3.15-slim-trixie

WORKDIR /app
COPY requirements.txt requirements-tracing.txt ./
RUN pip install --no-cache-dir --require-hashes -r requirements.txt -r requirements-tracing.txt

COPY . .
# Every process serves /metrics and /healthz on port 7500: nodes at CLUSTER_HTTP_ADDR, web and workers at METRICS_ADDR.
ENV PYTHONUNBUFFERED=1 \
    STATIC_HASHED=true \
    HOST=0.0.0.0 \
    METRICS_ADDR=0.0.0.0:7500 \
    CLUSTER_HTTP_ADDR=0.0.0.0:7500 \
    CLUSTER_BIND_ADDR=0.0.0.0:7400 \
    CLUSTER_DATA_DIR=/data/node
# COPY keeps the modes of the checkout, which a strict umask makes unreadable for the image's user.
RUN python manage.py collectstatic --noinput \
    && python -m compileall -q . \
    && chmod -R a+rX . \
    && useradd --uid 10001 --no-create-home gaia \
    && install -d -o gaia -g gaia -m 700 /data

USER 10001:10001
EXPOSE 7400 7500 8000
# The empty ProxyHandler ignores http_proxy, which Docker sets in every container if it is configured with a proxy.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s \
    CMD ["python", "-c", "from urllib.request import ProxyHandler, build_opener; build_opener(ProxyHandler({})).open('http://127.0.0.1:7500/healthz')"]
ENTRYPOINT ["python", "manage.py"]
CMD ["web"]
