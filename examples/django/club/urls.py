from django.contrib import admin
from django.contrib.staticfiles.urls import staticfiles_urlpatterns
from django.urls import path

from club import views

urlpatterns = [
    path("", views.index, name="index"),
    path("meeting", views.announce, name="announce"),
    path("report", views.start_report, name="start-report"),
    path("report/<task_id>", views.show_report, name="report"),
    path("tasks", views.show_tasks, name="tasks"),
    path("tasks/<task_id>/cancel", views.cancel, name="cancel"),
    path("admin/", admin.site.urls),
    *staticfiles_urlpatterns(),
]
