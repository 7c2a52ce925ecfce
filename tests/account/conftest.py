"""Fixtures for the account tests: Ada, a superuser, and her authenticator app."""

import dataclasses

import pytest
from django.test import Client

from gaia_site.account import codes, factors
from tests.account.phone import PASSWORD, Phone


@pytest.fixture
def ada(django_user_model):
    return django_user_model.objects.create_superuser("ada", password=PASSWORD)


@pytest.fixture
def phone(ada):
    """Enrol a second factor for Ada and return the phone that generates its codes."""
    sealed = codes.new_sealed_secret()
    return Phone(codes.secret_of(sealed), factors.enrol(ada, sealed=sealed, step=0))


@pytest.fixture
def as_ada(ada):
    client = Client()
    client.force_login(ada)
    return client


@pytest.fixture
def required(settings):
    settings.GAIA = dataclasses.replace(settings.GAIA, staff_second_factor=True)
