# A worker in a container. In the root of the clone, which has buquet itself:
#
#     docker build --file examples/container/Dockerfile --tag my-worker .
#     docker run --env BUQUET_URL=s3://my-bucket/prefix my-worker

FROM python:3.15-slim

COPY pyproject.toml README.md LICENSE /src/
COPY buquet /src/buquet
RUN pip install --no-cache-dir /src

WORKDIR /app
COPY examples/container/tasks.py .

RUN useradd --create-home app
USER app

HEALTHCHECK --start-period=60s CMD test -n "$(find /tmp/buquet -mmin -2)"

# Docker kills a container 10 seconds after it has told it to stop.
CMD ["buquet", "worker", "tasks:worker", "--processes", "2", "--grace", "7s", "--health-file", "/tmp/buquet"]
