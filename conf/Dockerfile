# Images for kubernetes.yaml (target `jobrunner`, the default) and kuberay.yaml (target `ray`). Build in the repository root:
#   docker build -f conf/Dockerfile --build-arg EXTRAS=tls,s3 -t registry.example/jobrunner:latest .
#   docker build -f conf/Dockerfile --target ray -t registry.example/jobrunner-ray:latest .
# Dependencies have the versions in uv.lock. To add those of your jobs, derive an image and run `pip install` in it.
# Clients must use the same minor version of Python as the image.
ARG PYTHON_VERSION=3.14

FROM python:${PYTHON_VERSION}-slim-bookworm AS build
ARG EXTRAS=tls
ENV UV_PROJECT_ENVIRONMENT=/opt/jobrunner UV_COMPILE_BYTECODE=1 UV_NO_CACHE=1 UV_PYTHON_DOWNLOADS=never
RUN pip install --no-cache-dir uv==0.14.1 && python -m venv /opt/jobrunner
WORKDIR /src
COPY pyproject.toml uv.lock README.md LICENSE ./
COPY jobrunner jobrunner
RUN uv sync --locked --inexact --no-editable ${EXTRAS:+--extra "$EXTRAS"}

FROM build AS build-ray
# KubeRay's probes and autoscaler need the dashboard packages of ray[default], which are not in uv.lock.
RUN uv sync --locked --inexact --no-editable --extra ray && \
    uv pip install --python /opt/jobrunner "ray[default]==$(/opt/jobrunner/bin/python -c 'import ray; print(ray.__version__)')"

FROM python:${PYTHON_VERSION}-slim-bookworm AS runtime
RUN useradd --create-home --uid 1000 --user-group jobrunner && install -d -o jobrunner -g jobrunner /data
ENV PATH=/opt/jobrunner/bin:$PATH
WORKDIR /home/jobrunner

FROM runtime AS ray
# KubeRay's probes call wget, and its login shell resets PATH.
# hadolint ignore=DL3008,SC2016
RUN apt-get update && apt-get install -y --no-install-recommends wget && rm -rf /var/lib/apt/lists/* && \
    echo 'export PATH=/opt/jobrunner/bin:$PATH' > /etc/profile.d/jobrunner.sh
COPY --from=build-ray --chown=1000:1000 /opt/jobrunner /opt/jobrunner
USER 1000:1000
CMD ["jobrunner", "--help"]

FROM runtime AS jobrunner
COPY --from=build --chown=1000:1000 /opt/jobrunner /opt/jobrunner
USER 1000:1000
CMD ["jobrunner", "--help"]
