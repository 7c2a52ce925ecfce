"""The account pages' URLs, which exist even if the teacher dashboard is disabled."""

from django.urls import path

from gaia_site.account import views

app_name = "account"

urlpatterns = [
    path("code/", views.code, name="code"),
    path("invitation/", views.invitation, name="invitation"),
    path("password/", views.password, name="password"),
    path("second-factor/", views.overview, name="second-factor"),
    path("second-factor/set-up/", views.set_up, name="set-up"),
    path("second-factor/scan/", views.scan, name="scan"),
    path("second-factor/new-codes/", views.new_codes, name="new-codes"),
    path("second-factor/turn-off/", views.turn_off, name="turn-off"),
]
