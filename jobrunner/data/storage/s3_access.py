"""The one place that resolves the endpoint, region and credentials of S3, for files and for tables.

fsspec's options for `s3`, under the names that s3fs gave them, come first. botocore supplies the rest as the AWS CLI
does: from the environment, profiles, SSO, a credential process, or the role of the host. It renews what expires.
"""

import errno
import os
import re
import ssl
import threading
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import botocore.session
import urllib3
from botocore import UNSIGNED
from botocore.awsrequest import AWSResponse
from botocore.config import Config
from botocore.configprovider import ConfiguredEndpointProvider
from botocore.credentials import ReadOnlyCredentials
from botocore.exceptions import BotoCoreError, ClientError
from botocore.httpsession import ProxyConfiguration, get_cert_path
from botocore.utils import get_environ_proxies

from jobrunner.data.storage.traffic import REQUESTS_MAX

_TIMEOUTS_S = {"connect_timeout": 10, "read_timeout": 30}
_SENT_BLOCK_BYTES = 1 << 18
_SYNONYMS = {
    "username": "key",
    "password": "secret",
    "aws_access_key_id": "key",
    "aws_secret_access_key": "secret",
    "aws_session_token": "token",
}


class BucketRoute(NamedTuple):
    """How to reach a bucket. A slash and an escaped key may follow `url`."""

    url: str
    region: str
    pool: urllib3.HTTPConnectionPool


class S3Access:
    """The configuration of S3 in this process. Thread-safe. The constructor raises ValueError.

    `endpoint` is "" for Amazon's own.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._config = {**_TIMEOUTS_S, **(options.get("config_kwargs") or {})}
        given = {**self._config, **(options.get("client_kwargs") or {}), **options}
        self._options = {_SYNONYMS.get(name, name): value for name, value in given.items() if value is not None}
        self._lock = threading.RLock()
        self._routes: dict[str, BucketRoute] = {}
        self._headers: dict[str, dict[str, str]] = {}
        self._pid = os.getpid()
        try:
            self.reload()
            self.endpoint: str = (self._options.get("endpoint_url") or self._configured_endpoint()).rstrip("/")
            region = self._options.get("region_name") or os.environ.get("AWS_REGION")
            self._region: str = region or self._session.get_config_variable("region") or "us-east-1"
        except BotoCoreError as error:
            raise ValueError(str(error)) from error
        if self.endpoint and not self.endpoint.startswith(("http://", "https://")):
            raise ValueError(f"found the endpoint {self.endpoint}, allowed: a URL that begins with https:// or http://")

    def reload(self) -> None:
        """Read the credentials again. Tools such as saml2aws replace temporary ones in their file."""
        options = self._options
        session = botocore.session.Session(profile=options.get("profile"))
        if options.get("key") and options.get("secret"):
            session.set_credentials(options["key"], options["secret"], options.get("token"))
        self._session = session

    def credentials(self) -> ReadOnlyCredentials | None:
        """Return credentials that are valid now, or None for anonymous access. Raises PermissionError."""
        if self._options.get("anon"):
            return None
        try:
            with self._locked():
                found = self._session.get_credentials()
            if found is not None:
                return found.get_frozen_credentials()
        except (BotoCoreError, ClientError, RuntimeError) as error:  # The last is for renewed ones that have expired.
            raise PermissionError(errno.EACCES, f"cannot get credentials for S3: {error}") from error
        fix = "set AWS_PROFILE or AWS_ACCESS_KEY_ID, or FSSPEC_S3='{\"anon\": true}' for a public bucket"
        raise PermissionError(errno.EACCES, f"found no credentials for S3: {fix}")

    def route(self, bucket: str, *, region: str = "") -> BucketRoute:
        """Return the route to a bucket. `region` is the one that the server has named. Raises OSError."""
        with self._locked():
            known = self._routes.get(bucket)
            if known is None or region not in ("", known.region):
                url = self._bucket_url(bucket, region or self._region)
                known = self._routes[bucket] = BucketRoute(url, region or self._region, self._open_pool(url))
            return known

    def headers(self, operation: str) -> dict[str, str]:
        """Return the headers that the options add to an operation, such as those for encryption."""
        arguments = dict(self._options.get("s3_additional_kwargs") or {})
        if self._options.get("requester_pays"):
            arguments["RequestPayer"] = "requester"
        if not arguments:
            return {}
        with self._locked():
            if operation not in self._headers:
                botocore.handlers.sse_md5(arguments)
                members = self._session.get_service_model("s3").operation_model(operation).input_shape.members
                self._headers[operation] = {
                    members[name].serialization["name"]: str(value).lower() if type(value) is bool else str(value)
                    for name, value in arguments.items()
                    if name in members and members[name].serialization.get("location") == "header"
                }
            return self._headers[operation]

    def delta_options(self, bucket: str) -> dict[str, str]:
        """Return the same configuration in deltalake's terms. Its credentials are not renewed. Raises OSError."""
        route = self.route(bucket)
        options = {"aws_region": route.region, "aws_endpoint_url": self.endpoint}
        options["proxy_url"] = ProxyConfiguration(self._config.get("proxies")).proxy_url_for(route.url)
        verify = self._verification()
        if not verify:
            options["allow_invalid_certificates"] = "true"
        elif isinstance(verify, str) and route.url.startswith("https://"):
            options["certificate_path"] = verify
        if credentials := self.credentials():
            options["aws_access_key_id"] = credentials.access_key
            options["aws_secret_access_key"] = credentials.secret_key
            options["aws_session_token"] = credentials.token
        else:
            options["aws_skip_signature"] = "true"
        if self.endpoint.startswith("http://"):
            options["aws_allow_http"] = "true"
        if self._options.get("requester_pays"):
            options["aws_request_payer"] = "true"
        arguments = self._options.get("s3_additional_kwargs") or {}
        options["aws_server_side_encryption"] = arguments.get("ServerSideEncryption", "")
        options["aws_sse_kms_key_id"] = arguments.get("SSEKMSKeyId", "")
        return {name: value for name, value in options.items() if value}

    @contextmanager
    def _locked(self) -> Iterator[None]:
        if self._pid != os.getpid():  # A fork must share neither connections nor locks with its parent.
            self._lock = threading.RLock()
            self._routes = {}
            self.reload()
            self._pid = os.getpid()
        with self._lock:
            yield

    def _configured_endpoint(self) -> str:
        session = self._session
        if session.get_config_variable("ignore_configured_endpoint_urls"):
            return ""
        return ConfiguredEndpointProvider(session.full_config, session.get_scoped_config(), "s3").provide() or ""

    def _bucket_url(self, bucket: str, region: str) -> str:
        if bucket.startswith("arn:") or bucket.endswith("--x-s3"):
            allowed = "a general purpose bucket, or the alias of an access point"
            raise OSError(errno.EINVAL, f"found an ARN or a directory bucket, allowed: {allowed}", bucket)
        if not re.fullmatch(r"[\w.:-]+", bucket):
            raise OSError(errno.EINVAL, "the URL must begin with the name of one bucket, without wildcards")
        if self.endpoint and not self._config.get("s3") and not self._session.get_config_variable("s3"):
            return f"{self.endpoint}/{bucket}"  # As botocore would, after 0.1 s of loading its rules.
        try:
            config = Config(**self._config | {"signature_version": UNSIGNED})
            client = self._session.create_client("s3", region, endpoint_url=self.endpoint or None, config=config)
            client.meta.events.register("before-call", _echo_url)
            return str(client.head_bucket(Bucket=bucket)["url"]).rstrip("/")
        except (BotoCoreError, TypeError) as error:
            raise OSError(errno.EINVAL, " ".join(str(error).split()), bucket) from error

    def _open_pool(self, url: str) -> urllib3.HTTPConnectionPool:
        timeout = urllib3.Timeout(connect=self._config["connect_timeout"], read=self._config["read_timeout"])
        options: dict[str, Any] = {"maxsize": 3 * REQUESTS_MAX, "timeout": timeout, "blocksize": _SENT_BLOCK_BYTES}
        if url.startswith("https://"):
            options |= self._tls_options()
        proxies = ProxyConfiguration(self._config.get("proxies") or get_environ_proxies(url))
        if proxy := proxies.proxy_url_for(url):
            headers = proxies.proxy_headers_for(proxy)
            return urllib3.ProxyManager(proxy, proxy_headers=headers, **options).connection_from_url(url)
        return urllib3.PoolManager(**options).connection_from_url(url)

    def _verification(self) -> str | bool:
        """Return the file of trusted authorities, or else whether to verify the server's certificate."""
        bundle = self._session.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")
        verify: str | bool = self._options.get("verify", bundle or True)
        return verify

    def _tls_options(self) -> dict[str, object]:
        """Share one context, because loading the authorities for each connection would take longer than its request."""
        verify = self._verification()
        if not verify:  # urllib3 would warn about every request.
            warnings.filterwarnings("once", category=urllib3.exceptions.InsecureRequestWarning)
            return {"cert_reqs": "CERT_NONE"}
        context = ssl.create_default_context(cafile=get_cert_path(verify))
        if certificate := self._config.get("client_cert"):
            files = [certificate] if isinstance(certificate, str) else certificate
            context.load_cert_chain(*files)
        return {"ssl_context": context}


def _echo_url(params: Mapping[str, str], **_: object) -> tuple[AWSResponse, dict[str, str]]:
    """Answer a request with its URL instead of sending it. A presigned URL would not name the region's endpoint."""
    return AWSResponse(params["url"], 200, {}, None), {"url": params["url"]}
