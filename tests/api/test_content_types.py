"""Content-Type parameters, which the web process passes to the xAPI store but hides from Django."""

import json
from urllib.parse import urlencode

import pytest
from django.test.client import encode_multipart

from tests.xapi.conftest import statement

TOKEN = "a" * 32
FORM = {"csrfmiddlewaretoken": TOKEN, "username": "Zoë"}
COOKIE = f"csrftoken={TOKEN}"
VERSION = {"X-Experience-API-Version": "1.0.3"}


@pytest.mark.parametrize(
    "parameters",
    ["charset=hex", "charset=undefined", "charset=latin-1", "a*=unknown''b", "a*=b; a*0=c", "charset*=''%00"],
)
def test_form_is_decoded_as_utf_8_whatever_the_content_type_parameters(site, parameters):
    told = f"application/x-www-form-urlencoded; {parameters}"

    answer = site.nobody("POST", "/admin/login/", urlencode(FORM).encode(), Cookie=COOKIE, Content_Type=told)

    assert answer.status == 200
    assert "Zoë" in answer.body.decode()


@pytest.mark.parametrize("path", ["/sign-in/", "/admin/login/", "/api/schema"])
def test_multipart_form_to_a_page_is_400(site, path):
    told = "multipart/form-data; boundary=b"

    answer = site.nobody("POST", path, encode_multipart("b", FORM), Cookie=COOKIE, Content_Type=told)

    assert answer.status == 400


@pytest.mark.parametrize("path", ["lessons", "tasks", "tasks/claim", "usability/metrics"])
def test_multipart_form_to_the_api_is_415(site, path):
    told = "multipart/form-data; boundary=b"
    caller = site.metrics if path.startswith("usability") else site.admin

    assert caller("POST", path, encode_multipart("b", FORM), Content_Type=told).status == 415


@pytest.mark.parametrize("path", ["/xapi/statements", "usability/xapi/statements"])
def test_xapi_statements_are_accepted_as_multipart_mixed(site, path):
    body = f"--b\r\nContent-Type: application/json\r\n\r\n{json.dumps(statement())}\r\n--b--".encode()

    answer = site.metrics("POST", path, body, Content_Type="multipart/mixed; boundary=b", **VERSION)

    assert answer.status == 200, answer.body


def test_xapi_document_keeps_its_content_type_parameters(site):
    path, told = "/xapi/activities/profile?activityId=a:b&profileId=c", "text/plain; charset=latin-1"
    site.metrics("PUT", path, b"Zo\xeb", Content_Type=told, If_None_Match="*", **VERSION)

    assert site.metrics("GET", path, **VERSION).headers["Content-Type"] == told
