"""Signing in when the teacher portal is disabled."""

import pytest
from django.contrib import admin
from django.urls import include, path

from gaia_site.account.sign_in import AdminSignIn
from tests.account.phone import FACTOR, RIGHT

urlpatterns = [
    path("admin/login/", AdminSignIn.as_view()),
    path("admin/", admin.site.urls),
    path("account/", include("gaia_site.account.urls")),
]


@pytest.mark.django_db
@pytest.mark.urls(__name__)
def test_second_factor_sign_in_works_without_the_portal(client, phone):
    asked = client.post("/admin/login/", RIGHT | {"next": FACTOR})["Location"]

    assert client.get(asked).status_code == 200
    assert "recovery codes are left" in client.post(asked, {"code": phone.code()}, follow=True).text


@pytest.mark.django_db
@pytest.mark.urls(__name__)
def test_too_many_attempts_page_works_without_the_portal(client, ada):
    answers = [client.post("/admin/login/", RIGHT | {"password": "guess"}) for _ in range(10)]

    assert answers[-1].status_code == 429
    assert 'href="/admin/login/"' in answers[-1].text
