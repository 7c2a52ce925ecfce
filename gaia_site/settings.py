"""Django's settings, built from the validated environment in `env.py`. Nothing here reads os.environ."""

from datetime import timedelta
from pathlib import Path

from django.utils.csp import CSP
from psycopg.conninfo import conninfo_to_dict

from gaia_site import broker, env, telemetry
from gaia_site.database.watched import WatchedConnection

BASE_DIR = Path(__file__).resolve().parent.parent
GAIA = env.load(BASE_DIR)
"""The typed settings that came from the environment, such as `settings.GAIA.session_lease_timeout_ms`."""

SECRET_KEY = GAIA.secret_key or ""  # Django raises if an empty key is ever used
DEBUG = GAIA.debug
ALLOWED_HOSTS = list(GAIA.allowed_hosts)
CSRF_TRUSTED_ORIGINS = list(GAIA.trusted_origins)

# Admin modules are discovered by urls.py, which only the web process imports, so nodes, workers and commands
# start without them.
# daphne is not an installed app: that would only replace `runserver`, and load Twisted into every command.
INSTALLED_APPS = [
    "gaia_site.apps.AdminConfig",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.postgres",
    "django.contrib.staticfiles",
    "channels",
    "rest_framework",
    "drf_spectacular",
    "django_filters",
    "axes",
    "django_htmx",
    "coordination",
    "usability",
    "gaia_site",
]

MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "whitenoise.middleware.WhiteNoiseMiddleware",
    "django.middleware.csp.ContentSecurityPolicyMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.locale.LocaleMiddleware",
    "django.middleware.common.CommonMiddleware",
    "gaia_site.api.bodies.BoundedForms",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
    "django_htmx.middleware.HtmxMiddleware",
    "gaia_site.account.required.confine",
    "axes.middleware.AxesMiddleware",  # last, so that it sees the outcome of a sign-in
]

ROOT_URLCONF = "gaia_site.urls"
ASGI_APPLICATION = "gaia_site.asgi.application"
APPEND_SLASH = False  # the API accepts both forms, and a redirect would lose a POST's body

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "DIRS": [BASE_DIR / "templates"],
        "OPTIONS": {
            "loaders": [
                (
                    "django.template.loaders.cached.Loader",
                    ["gaia_site.template_loader.Loader", "django.template.loaders.app_directories.Loader"],
                )
            ],
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "usability.portal.context.theme",
            ],
        },
    }
]

# Storage. There may be hundreds of threads, so they borrow connections from psycopg's pool instead of keeping
# their own (CONN_MAX_AGE 0). Our backend checks each borrowed connection, which detects a PostgreSQL restart.

# Detect a vanished database host quickly. With default TCP settings that takes 15 minutes if sent data is
# unacknowledged, and two hours while waiting for a reply. DATABASE_URL can override each option.
_NOTICES_SILENCE = {
    "connect_timeout": "5",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "keepalives_count": "3",
    "tcp_user_timeout": "25000",
}
# The pool reconnects with exponential backoff until `reconnect_timeout`, after which the next request for a
# connection starts over. With the default of five minutes, the backoff could double the length of an outage.
_POOL = {
    "connection_class": WatchedConnection,
    "min_size": 1,
    "max_size": GAIA.database_pool_max,
    # Close one unused connection every 10 s. If the server allows few connections, idle ones here would
    # starve ingest.
    "max_idle": 10,
    "timeout": 5,
    "reconnect_timeout": 5,
}
# Planning a fast-path query takes longer than running it, so a connection prepares a query after five uses.
_PREPARED = {"server_side_binding": True, "prepare_threshold": 5 if GAIA.database_prepare else None}
# Always set an application name. PgBouncer gives an unnamed client the previous client's name, and ingest
# terminates old transactions that carry its own name.
_NAMED = {"fallback_application_name": "gaia"}


def _database(url: str) -> dict[str, object]:
    """Convert a libpq URL to a `DATABASES` entry that uses our backend and pool."""
    parts = conninfo_to_dict(url)
    named = {"dbname": "NAME", "user": "USER", "password": "PASSWORD", "host": "HOST", "port": "PORT"}
    return {
        "ENGINE": "gaia_site.database",
        **{name: str(parts.pop(key, "") or "") for key, name in named.items()},
        "CONN_MAX_AGE": 0,
        "OPTIONS": {**_NOTICES_SILENCE, **_NAMED, **parts, "pool": _POOL, **_PREPARED},
    }


DATABASES = {"default": _database(GAIA.database_url)} if GAIA.database_url else {}
DATABASE_ROUTERS = [] if GAIA.database_url else ["gaia_site.database.absent.NoTables"]

if GAIA.redis_url:
    # The pub/sub layer survives a Redis restart without consumers noticing. It carries only hints.
    CHANNEL_LAYERS = {
        "default": {
            "BACKEND": "channels_redis.pubsub.RedisPubSubChannelLayer",
            "CONFIG": {
                "hosts": [
                    {
                        "address": GAIA.redis_url,
                        "retry": broker.ONCE_MORE,
                        "parser_class": broker.LayerParser,
                    }
                ],
                "prefix": "gaia",
            },
        }
    }
else:
    CHANNEL_LAYERS = {"default": {"BACKEND": "channels.layers.InMemoryChannelLayer"}}

# Overrides for the rate limits in gaia_site.api.throttling: policy name -> (quota, window_s).
RATE_LIMITS: dict[str, tuple[int, int]] = {}

# Sign-in
AUTHENTICATION_BACKENDS = [
    "axes.backends.AxesStandaloneBackend",
    "gaia_site.passwords.Backend",
]
PASSWORD_HASHERS = ["gaia_site.passwords.Hasher", "gaia_site.passwords.EarlierHasher"]
PASSWORD_RESET_TIMEOUT = 7 * 86_400  # for invitations: some teachers are at school only once a week
AUTH_PASSWORD_VALIDATORS = [
    {"NAME": "django.contrib.auth.password_validation.UserAttributeSimilarityValidator"},
    {"NAME": "django.contrib.auth.password_validation.MinimumLengthValidator", "OPTIONS": {"min_length": 12}},
    {"NAME": "django.contrib.auth.password_validation.CommonPasswordValidator"},
]
LOGIN_URL = "/sign-in/" if GAIA.teacher_dashboard_enabled else "/admin/login/"
LOGIN_REDIRECT_URL = "/"
LOGOUT_REDIRECT_URL = LOGIN_URL
AXES_FAILURE_LIMIT = 10
AXES_COOLOFF_TIME = timedelta(minutes=10)
AXES_LOCKOUT_PARAMETERS = [["username", "ip_address"]]
AXES_CLIENT_IP_CALLABLE = "gaia_site.account.sign_in.lockout_address_of"
AXES_RESET_ON_SUCCESS = True
AXES_LOCKOUT_TEMPLATE = "portal/locked_out.html"
AXES_VERBOSE = False

# Browsers
SECURE_CSP = {
    "default-src": [CSP.SELF],
    "script-src": [CSP.SELF],
    "style-src": [CSP.SELF],
    "img-src": [CSP.SELF, "data:"],
    "connect-src": [CSP.SELF],
    "object-src": [CSP.NONE],
    "base-uri": [CSP.SELF],
    "form-action": [CSP.SELF],
    "frame-ancestors": [CSP.NONE],
}
X_FRAME_OPTIONS = "DENY"
SECURE_REFERRER_POLICY = "same-origin"
SESSION_ENGINE = "gaia_site.account.logins"
SESSION_COOKIE_AGE = 8 * 3600  # one school day, for every sign-in page
SESSION_COOKIE_HTTPONLY = True
SESSION_COOKIE_SAMESITE = "Lax"
CSRF_COOKIE_SAMESITE = "Lax"
if GAIA.https_only:
    SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
    SECURE_SSL_REDIRECT = True
    SECURE_REDIRECT_EXEMPT = ["^healthz$", "^readyz$", "^metrics$"]  # probes come from the internal network
    SECURE_HSTS_SECONDS = 31_536_000
    SESSION_COOKIE_SECURE = True
    # The `__Host-` prefix stops other hosts in the school's domain from planting a session cookie.
    SESSION_COOKIE_NAME = "__Host-sessionid"
    CSRF_COOKIE_SECURE = True

DATA_UPLOAD_MAX_MEMORY_SIZE = 5 * 1024 * 1024
# The same limit, so that an accepted body is never spooled to disk.
FILE_UPLOAD_MAX_MEMORY_SIZE = DATA_UPLOAD_MAX_MEMORY_SIZE
# The admin's classroom form posts eight fields for each of up to a thousand students.
DATA_UPLOAD_MAX_NUMBER_FIELDS = 8_500

# Static files
STATIC_URL = "/static/"
STATICFILES_DIRS = [BASE_DIR / "static"]
STATIC_ROOT = GAIA.data_dir / "staticfiles"
STORAGES = {
    "default": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
    "staticfiles": {
        "BACKEND": "whitenoise.storage.CompressedManifestStaticFilesStorage"
        if GAIA.static_hashed
        else "django.contrib.staticfiles.storage.StaticFilesStorage"
    },
}
# When serving from the source folders, look up each file on request instead of scanning them all at startup.
WHITENOISE_USE_FINDERS = WHITENOISE_AUTOREFRESH = not GAIA.static_hashed

# Language and time. Storage uses UTC days, and a school's time zone is applied when a page is rendered.
# List only languages that our pages fully support. In any other, Django's own strings and month names would
# appear amid English text.
LANGUAGE_CODE = "en"
LANGUAGES = [("en", "English"), ("en-gb", "British English")]
USE_I18N = True
FORMAT_MODULE_PATH = "gaia_site.formats"
USE_TZ = True
TIME_ZONE = "UTC"

# The API
REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": [
        "gaia_site.keys.authentication.KeyAuthentication",
        "gaia_site.keys.authentication.BrowserAuthentication",
    ],
    "DEFAULT_RENDERER_CLASSES": ["gaia_site.api.parsers.FastJSONRenderer"],
    "DEFAULT_PARSER_CLASSES": ["gaia_site.api.parsers.StrictJSONParser"],
    "DEFAULT_CONTENT_NEGOTIATION_CLASS": "gaia_site.api.parsers.JSONWhateverIsAccepted",
    "DEFAULT_SCHEMA_CLASS": "gaia_site.api.schema.EndpointSchema",
    "EXCEPTION_HANDLER": "gaia_site.problems.exception_handler",
    "COERCE_DECIMAL_TO_STRING": False,
    "UNAUTHENTICATED_USER": "django.contrib.auth.models.AnonymousUser",
}
SPECTACULAR_SETTINGS = {
    "TITLE": "GAIA",
    "VERSION": "1.0.0",
    "OAS_VERSION": "3.1.0",
    "SERVERS": [{"url": "/"}],
    "LICENSE": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
    "SERVE_INCLUDE_SCHEMA": False,
    "COMPONENT_SPLIT_REQUEST": True,
    "ENUM_GENERATE_CHOICE_DESCRIPTION": False,
    "ENUM_NAME_OVERRIDES": {
        "Tier": "coordination.models.Tier",
        "Provider": "coordination.models.Provider",
        "SessionStatus": "coordination.models.SessionStatus",
        "Health": "coordination.models.Health",
        "TaskStatus": "coordination.models.TaskStatus",
        "LessonStatus": "coordination.models.LessonStatus",
        "AttemptOutcome": "coordination.models.AttemptOutcome",
    },
    "POSTPROCESSING_HOOKS": [
        "drf_spectacular.hooks.postprocess_schema_enums",
        "gaia_site.api.schema.complete",
    ],
}
CSRF_FAILURE_VIEW = "gaia_site.problems.csrf_failure"

LOGGING = telemetry.logging_config(level=GAIA.log_level, log_format=GAIA.log_format)
LOGGING_CONFIG = "logging.config.dictConfig"
