"""A headless Chromium that can reach only this machine."""

import atexit
import os
import shutil

from selenium import webdriver
from selenium.common import WebDriverException
from selenium.webdriver.support.wait import WebDriverWait

FLAGS = "headless=new disable-gpu no-first-run disable-background-networking disable-component-update no-proxy-server"


class Chromium(webdriver.Chrome):
    def __init__(self):
        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium")
        for flag in FLAGS.split() + ["no-sandbox"] * (os.geteuid() == 0) + [f"user-data-dir={os.getcwd()}/profile"]:
            options.add_argument(f"--{flag}")
        options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost")
        options.accept_insecure_certs = True
        options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
        super().__init__(options, webdriver.ChromeService(shutil.which("chromedriver")))
        atexit.register(self.quit)

    def find(self, xpath):
        waiting = WebDriverWait(self, 60, 0.1, ignored_exceptions=[WebDriverException])
        return waiting.until(lambda _: self.find_element("xpath", xpath), xpath)

    def sign_in(self, user, url):
        """Opens a page of the console as a new visitor, and logs in at the provider."""
        self.execute_cdp_cmd("Network.clearBrowserCookies", {})
        self.get(url)
        self.find("//a[.='Log in with single sign-on']").click()
        self.find("//input[@name='login']").send_keys(user)
        self.find("//input[@name='password']").send_keys("any\n")
        self.find("//button[.='Continue']").click()
