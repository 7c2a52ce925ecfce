"""Django's settings, from the checked environment in `env.py`. Nothing here reads os.environ itself."""

from datetime import timedelta
from pathlib import Path

from csp.constants import NONE, SELF
from psycopg.conninfo import conninfo_to_dict

from gaia_site import broker, env, telemetry
from gaia_site.database.watched import WatchedConnection

BASE_DIR = Path(__file__).resolve().parent.parent
GAIA = env.load(BASE_DIR)
"""Every setting that came from outside, typed: `settings.GAIA.session_lease_timeout_ms`."""
env.forget_other_postgres()

SECRET_KEY = GAIA.secret_key or ""  # an empty one is refused by Django where a key is needed
DEBUG = GAIA.debug
ALLOWED_HOSTS = list(GAIA.allowed_hosts)
CSRF_TRUSTED_ORIGINS = list(GAIA.trusted_origins)

# The admin's pages are looked for by urls.py, which only web reads: nodes, workers and commands start without them.
# daphne is run by name; as an installed app it would only replace `runserver`, and load its engine into every command.
INSTALLED_APPS = [
    "gaia_site.apps.AdminConfig",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django.contrib.staticfiles",
    "channels",
    "rest_framework",
    "drf_spectacular",
    "django_filters",
    "axes",
    "csp",
    "django_htmx",
    "coordination",
    "usability",
    "gaia_site",
]

MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "whitenoise.middleware.WhiteNoiseMiddleware",
    "csp.middleware.CSPMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.locale.LocaleMiddleware",
    "django.middleware.common.CommonMiddleware",
    "gaia_site.bodies.BoundedForms",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
    "django_htmx.middleware.HtmxMiddleware",
    "gaia_site.account.required.confine",
    "axes.middleware.AxesMiddleware",  # after all that act: it sees the sign-in's outcome
]

ROOT_URLCONF = "gaia_site.urls"
ASGI_APPLICATION = "gaia_site.asgi.application"
APPEND_SLASH = False  # the API answers with and without; a redirect would lose a POST's body

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "DIRS": [BASE_DIR / "templates"],
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
                "usability.portal.context.theme",
            ]
        },
    }
]

# Storage. There may be hundreds of threads, so none keeps a connection: psycopg's pool does, with CONN_MAX_AGE 0.
# Our backend checks each, and so notices a restarted PostgreSQL.

# A PostgreSQL whose host has vanished says nothing any more. TCP alone waits for it for 15 minutes where something was
# sent, for two hours where an answer is awaited; each of these can be set in DATABASE_URL.
_NOTICES_SILENCE = {
    "connect_timeout": "5",
    "keepalives_idle": "10",
    "keepalives_interval": "5",
    "keepalives_count": "3",
    "tcp_user_timeout": "25000",
}
# After each failure the pool waits twice as long before it connects again, until it gives up and whoever needs a
# connection begins anew. With its own five minutes an outage would last twice as long here as there.
_POOL = {
    "connection_class": WatchedConnection,
    "min_size": 1,
    "max_size": GAIA.database_pool_max,
    # So often one that nobody needed is ended. Where connections are few, ingest finds none while others lie idle.
    "max_idle": 10,
    "timeout": 5,
    "reconnect_timeout": 5,
}
# Planning a query of the hot calls takes longer than running it: from its fifth time on a connection has its plan.
_PREPARED = {"server_side_binding": True, "prepare_threshold": 5 if GAIA.database_prepare else None}
# PgBouncer leaves a client without a name that of the one before it, and ingest ends old transactions of its own name.
_NAMED = {"fallback_application_name": "gaia"}


def _database(url: str) -> dict[str, object]:
    """Django's description of a libpq URL, with the options of our own pool."""
    parts = conninfo_to_dict(url)
    named = {"dbname": "NAME", "user": "USER", "password": "PASSWORD", "host": "HOST", "port": "PORT"}
    return {
        "ENGINE": "gaia_site.database",
        **{name: str(parts.pop(key, "") or "") for key, name in named.items()},
        "CONN_MAX_AGE": 0,
        "OPTIONS": {**_NOTICES_SILENCE, **_NAMED, **parts, "pool": _POOL, **_PREPARED},
    }


DATABASES = {"default": _database(GAIA.database_url)} if GAIA.database_url else {}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

if GAIA.redis_url:
    # The pub/sub layer survives a restart of Redis without a consumer noticing; it carries hints only.
    CHANNEL_LAYERS = {
        "default": {
            "BACKEND": "channels_redis.pubsub.RedisPubSubChannelLayer",
            "CONFIG": {
                "hosts": [
                    {
                        "address": GAIA.redis_url,
                        "retry": broker.ONCE_MORE,
                        "parser_class": broker.ListeningParser,
                    }
                ],
                "prefix": "gaia",
            },
        }
    }
    CACHES = {
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": GAIA.redis_url,
            "KEY_PREFIX": "gaia",
            "OPTIONS": {"socket_timeout": 2, "socket_connect_timeout": 2},
        }
    }
else:
    CHANNEL_LAYERS = {"default": {"BACKEND": "channels.layers.InMemoryChannelLayer"}}
    CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}

# (quota, window_s) by policy, in place of those of gaia_site.throttling.
RATE_LIMITS: dict[str, tuple[int, int]] = {}

# Sign-in
AUTHENTICATION_BACKENDS = [
    "axes.backends.AxesStandaloneBackend",
    "gaia_site.passwords.Backend",
]
PASSWORD_HASHERS = ["gaia_site.passwords.Hasher", "gaia_site.passwords.EarlierHasher"]
PASSWORD_RESET_TIMEOUT = 7 * 86_400  # of an invitation: some teachers are at school once a week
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
AXES_CLIENT_IP_CALLABLE = "gaia_site.sign_in.place_of"
AXES_RESET_ON_SUCCESS = True
AXES_LOCKOUT_TEMPLATE = "portal/locked_out.html"
AXES_VERBOSE = False

# Browsers
CONTENT_SECURITY_POLICY = {
    "DIRECTIVES": {
        "default-src": [SELF],
        "script-src": [SELF],
        "style-src": [SELF],
        "img-src": [SELF, "data:"],
        "connect-src": [SELF],
        "object-src": [NONE],
        "base-uri": [SELF],
        "form-action": [SELF],
        "frame-ancestors": [NONE],
    }
}
X_FRAME_OPTIONS = "DENY"
SECURE_REFERRER_POLICY = "same-origin"
SESSION_ENGINE = "gaia_site.logins"
SESSION_COOKIE_AGE = 8 * 3600  # a school day, whichever page one signed in on
SESSION_COOKIE_HTTPONLY = True
SESSION_COOKIE_SAMESITE = "Lax"
CSRF_COOKIE_SAMESITE = "Lax"
if GAIA.https_only:
    SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
    SECURE_SSL_REDIRECT = True
    SECURE_REDIRECT_EXEMPT = ["^healthz$", "^readyz$", "^metrics$"]  # probes come from inside
    SECURE_HSTS_SECONDS = 31_536_000
    SESSION_COOKIE_SECURE = True
    # By this name no other host of the school's domain can plant a login of its own choice.
    SESSION_COOKIE_NAME = "__Host-sessionid"
    CSRF_COOKIE_SECURE = True

DATA_UPLOAD_MAX_MEMORY_SIZE = 5 * 1024 * 1024
# As much: nothing that is taken in touches the disk on its way.
FILE_UPLOAD_MAX_MEMORY_SIZE = DATA_UPLOAD_MAX_MEMORY_SIZE
DATA_UPLOAD_MAX_NUMBER_FIELDS = 7_500  # the admin's form of a class posts seven for each of a thousand places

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
# Straight from the sources each is looked for when it is asked for, instead of all of them at every start.
WHITENOISE_USE_FINDERS = WHITENOISE_AUTOREFRESH = not GAIA.static_hashed

# Language and time. Days are UTC days in storage; a school's own zone comes in where a page is made.
# Only languages that our pages have all of: in others Django's own words and months would stand among English ones.
LANGUAGE_CODE = "en"
LANGUAGES = [("en", "English"), ("en-gb", "British English")]
USE_I18N = True
FORMAT_MODULE_PATH = "gaia_site.formats"
USE_TZ = True
TIME_ZONE = "UTC"

# The API
REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": [
        "gaia_site.keys.KeyAuthentication",
        "gaia_site.keys.BrowserAuthentication",
    ],
    "DEFAULT_RENDERER_CLASSES": ["gaia_site.api.parsers.FastJSONRenderer"],
    "DEFAULT_PARSER_CLASSES": ["gaia_site.api.parsers.StrictJSONParser"],
    "DEFAULT_CONTENT_NEGOTIATION_CLASS": "gaia_site.api.parsers.JSONWhateverIsAccepted",
    "DEFAULT_SCHEMA_CLASS": "gaia_site.schema.EndpointSchema",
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
        "gaia_site.schema.complete",
    ],
}
CSRF_FAILURE_VIEW = "gaia_site.problems.csrf_failure"

LOGGING = telemetry.logging_config(level=GAIA.log_level, log_format=GAIA.log_format)
LOGGING_CONFIG = "logging.config.dictConfig"
